"""Selects the clips to train on. `checks` measure scores once; `select` applies thresholds to them and gives the reasons."""

import sys

from shared.old_names import OldNames

sys.meta_path.insert(
    0,
    OldNames(
        {
            # b531e8c
            "curate.select": {"Checks": "curate.checks.Checks"},
            # up to 4adf171
            "curate.check": {"Limit": "curate.check.Thresholds"},
            # b531e8c and 71253f1
            "curate.corrupt": {"*": "pipelines.evaluate.thresholds.corrupt"},
            "curate.usable": {"*": "pipelines.evaluate.labels.right"},
        }
    ),
)
