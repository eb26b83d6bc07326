"""A loss: worldreel train OUT RUN --set phases.1.stage.decoding.far_depth.weight=0.5"""

from worldreel.train.loss import Term


class FarDepth(Term):
    """Errors of far depth count more. Gives one number for each sample of the batch."""

    labels = ("depth",)

    def __call__(self, predicted, batch):
        error = (predicted.depth - batch.key_depth).abs() * batch.key_depth
        return (error * batch.key_valid).mean(dim=(1, 2, 3))
