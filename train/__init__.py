"""Shards in, weights out."""

import sys

from shared.old_names import OldNames

sys.meta_path.insert(
    0,
    OldNames(
        {
            # b531e8c
            "train.recipe": {"Keeping": "train.config.Saving", "*": "train.config.recipes"},
            "train.losses": {"Losses": "train.config.Decoding", "Term": "train.loss.Term"},
        }
    ),
)
