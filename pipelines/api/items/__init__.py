"""The items of the training readers: `reader.py` chooses them, `plan.py` mixes them, and `building.py` builds them."""

from .building import Item
from .reader import ItemReader
from .sizes import Sizes
from .windows import WindowChoice

__all__ = ["Item", "ItemReader", "Sizes", "WindowChoice"]
