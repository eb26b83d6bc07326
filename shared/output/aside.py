"""Chooses a new name for a file or folder that is in the way and must not be deleted."""

from itertools import count

from ..files.paths import AnyPath


def free_name(path: AnyPath, suffix: str = "aside") -> AnyPath:
    """Returns the first unused path among PATH.SUFFIX, PATH.SUFFIX-2, and so on. It is on the same disk as `path`."""
    candidate = path.parent / f"{path.name}.{suffix}"
    numbers = count(2)
    while candidate.exists():
        candidate = path.parent / f"{path.name}.{suffix}-{next(numbers)}"
    return candidate
