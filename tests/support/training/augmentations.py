"""An augmentation with several variants beside the mirror, in a module that decoding workers can import."""

import numpy as np

from worldreel.train.config import Augmentations
from worldreel.train.inputs.augmentation import Augmentation


class Darken(Augmentation):
    variants = 3

    def __call__(self, clip, variant):
        return clip.with_(rgb=clip.rgb // np.uint8(2 + variant))


class WithDarken(Augmentations):
    darken: Darken | None = None
