"""A depth network as an annotator: worldreel annotate videos out --set depth.kind=my_depth"""

from typing import ClassVar, Literal

import numpy as np

from worldreel.annotate.annotator import Annotator
from worldreel.annotate.labels import Labels
from worldreel.shared.clip import RawDepth
from worldreel.shared.errors import InputError


class MyDepth(Annotator):
    """A network that estimates depth in meters from one frame."""

    provides: ClassVar = ("raw_depth",)
    scores: ClassVar = ()
    licence: ClassVar = "unknown"  # replace this with the licence of your weights

    kind: Literal["my_depth"] = "my_depth"
    model: str = "depth-anything/Depth-Anything-V2-Metric-Indoor-Small-hf"
    """The name of the weights on the hub, or their folder."""

    def load(self):  # runs once in each worker
        from PIL import Image
        from transformers import pipeline

        network = pipeline("depth-estimation", self.model, device=0 if self.gpus else "cpu")
        try:
            network(Image.new("RGB", (64, 64)))
        except NameError:  # some processors, such as ZoeDepth's, use torchvision without checking that it is installed
            raise InputError(f"depth.model={self.model}: needs a missing package; pip install torchvision") from None

        def annotate(clip, flow):
            frames = sorted({*range(0, len(clip.rgb), 8), len(clip.rgb) - 1})  # flow carries depth to the other frames
            z = np.stack([network(Image.fromarray(clip.rgb[t]))["predicted_depth"].cpu().numpy() for t in frames])
            return Labels(raw_depth=RawDepth.of_frames(z, frames, len(clip.rgb), metric=True, source=self.kind))

        return annotate
