"""Joins two shots by a gradual transition, as a video editor does."""

from collections.abc import Sequence

import numpy as np

KINDS = ("dissolve", "fade to black", "fade to white", "wipe", "soft wipe", "iris")


def join(first: Sequence[np.ndarray], second: Sequence[np.ndarray], kind: str, length: int) -> list[np.ndarray]:
    """Joins two shots with a transition in which the last `length` frames of the first overlap with the second."""
    shares = np.linspace(0, 1, length + 2)[1:-1].tolist()
    mixed = [_mix(old, new, kind, share) for old, new, share in zip(first[-length:], second, shares)]
    return [*first[:-length], *(frame.round().astype(np.uint8) for frame in mixed), *second[length:]]


def _mix(old: np.ndarray, new: np.ndarray, kind: str, share: float) -> np.ndarray:
    """Blends two frames for a transition such as a fade or a wipe. `share` is its progress, from 0 to 1."""
    if kind.startswith("fade"):
        blank = 255.0 if kind.endswith("white") else 0.0
        return blank + abs(1 - 2 * share) * ((old if share < 0.5 else new) - blank)

    y = np.linspace(0, 1, old.shape[0])[:, None, None]
    x = np.linspace(0, 1, old.shape[1])[:, None]
    weights = {
        "dissolve": share,
        "wipe": x < share,
        "soft wipe": np.clip(11 * share - 10 * (1 - y), 0, 1),
        "iris": (x - 0.5) ** 2 + (y - 0.5) ** 2 < share**2 / 2,
    }
    return old + weights[kind] * (new.astype(np.float32) - old)
