"""In the place of the two networks that find things: answers without a mistake."""

import numpy as np

from annotate.instances import outlines
from annotate.instances.outlines import Outlines
from annotate.motion import evidence
from shared.clip import AnnotatedClip


class TrueOutlines:
    """Draws the outlines that the scene's instances have: what the network would answer if it made no mistake."""

    def __init__(self, clip: AnnotatedClip) -> None:
        assert clip.motion is not None
        assert clip.motion.instances is not None
        self.asked, self._known = 0, {rgb.tobytes(): ids for rgb, ids in zip(clip.rgb, clip.motion.instances)}

    def __call__(self, rgb: np.ndarray) -> outlines.Ask:
        ids = self._known[rgb.tobytes()]

        def ask(points: np.ndarray) -> Outlines:
            self.asked += 1
            at = (points * ids.shape[::-1]).astype(int)
            masks = np.stack([ids == ids[v, u] for u, v in at])
            logits = np.repeat(np.where(masks, 6, -6).astype(np.float32)[:, None], 3, 1)
            return Outlines(logits=logits, quality=np.full(logits.shape[:2], 0.9, np.float32))

        return ask


def telling(moves: np.ndarray) -> evidence.Weigh:
    """Evidence that says this."""
    return lambda *_: np.where(moves, 3, -3).astype(np.float32)
