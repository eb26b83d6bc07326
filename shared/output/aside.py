"""Names for what is set aside: a file or folder that is in the way, and that no commit has replaced."""

from itertools import count

from ..files.paths import AnyPath


def free_name(path: AnyPath, suffix: str = "aside") -> AnyPath:
    """The first of PATH.SUFFIX, PATH.SUFFIX-2, ... that does not exist. It is beside `path`, and so on the same disk."""
    place = path.parent / f"{path.name}.{suffix}"
    numbers = count(2)
    while place.exists():
        place = path.parent / f"{path.name}.{suffix}-{next(numbers)}"
    return place
