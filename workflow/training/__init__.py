"""The training loop and its components: learner membership, batch scheduling, pacing, gradient
voting, the sharded optimizer and validation.
"""
