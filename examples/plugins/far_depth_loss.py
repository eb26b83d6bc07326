"""A loss: worldreel train out run --set phases.1.stage.decoding.far_depth.weight=0.5"""

from worldreel.train.loss import Term


class FarDepth(Term):
    """A depth loss in which distant pixels count more than near ones."""

    labels = ("depth",)

    def __call__(self, predicted, batch):
        error = (predicted.depth - batch.key_depth).abs() * batch.key_depth
        return (error * batch.key_valid).mean(dim=(1, 2, 3))
