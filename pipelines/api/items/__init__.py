"""The items of the training readers: `reader.py` chooses their clips and frames, and `building.py` builds them."""

from .building import Item
from .reader import ItemReader
from .windows import WindowChoice

__all__ = ["Item", "ItemReader", "WindowChoice"]
