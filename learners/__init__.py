"""Models, optimizers, replay buffers and aggregation rules, and the learner actor that computes
gradients. A config names the ones that a run uses.
"""
