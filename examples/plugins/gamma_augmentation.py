"""An augmentation: worldreel train out run --set augmentations.gamma.probability=0.6"""

import numpy as np

from worldreel.train.inputs.augmentation import Augmentation


class Gamma(Augmentation):
    """Makes the frames darker or brighter. No label changes."""

    strength: float = 1.4
    """The exponent of the darker variant. That of the brighter one is its inverse."""

    variants = 2

    def __call__(self, clip, variant):
        exponent = self.strength if variant == 0 else 1 / self.strength
        levels = 255 * np.linspace(0, 1, 256) ** exponent
        return clip.with_(rgb=levels.round().astype(np.uint8)[clip.rgb])
