"""Models, optimizers, replay buffers and aggregation rules, and the learner actor that computes
gradients. `workflow` loads them by the names given in a config.
"""

from workflow import compat

compat.install(__name__)
