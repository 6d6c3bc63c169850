"""The parts of a learner: its copy of the model, initial weights, validation and attacks."""
