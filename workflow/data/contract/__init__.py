"""What a model's data means, and the comparison of other data with it."""

from workflow.data.contract.comparison import Difference, channel_differences, differences
from workflow.data.contract.description import ArrayMeaning, Channel, DataContract, Quantity

__all__ = [
    "ArrayMeaning",
    "Channel",
    "DataContract",
    "Difference",
    "Quantity",
    "channel_differences",
    "differences",
]
