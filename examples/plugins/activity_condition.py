"""A condition: worldreel train out run --set 'model.conditions.activity={}'

Then a table for `worldreel generate --list` may have the column `activity`, with a number from 0 to 1.
"""

import numpy as np

from worldreel.shared.errors import InputError
from worldreel.train.inputs.condition import Condition


class Activity(Condition):
    """The share of the image that shows dynamic objects."""

    channels = 2
    labels = ("dynamic",)

    def from_batch(self, batch):
        return batch.dynamic.float().mean(dim=(2, 3))

    def read(self, text, frames, height, width):
        try:
            share = float(text)
        except ValueError:
            share = np.nan
        if not 0 <= share <= 1:
            raise InputError(f"activity is {text!r}, expected a number from 0 to 1")
        return np.full(frames, share)

    def maps(self, values, rows, columns):
        """The second channel is always 1, so that the model can tell an activity of 0 from no request."""
        maps = values.new_ones(*values.shape, 2, 1, 1)
        maps[:, :, 0, 0, 0] = values
        return maps
