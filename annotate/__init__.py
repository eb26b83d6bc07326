"""From videos to labels. Each folder holds one kind of label, and each method is one file in it; `plan.py` puts them in order."""

import sys

from shared.old_names import OldNames

sys.meta_path.insert(
    0,
    OldNames(
        {
            # b531e8c, 71253f1 and 4adf171
            "annotate.screen": {"*": "annotate.ingest.screen"},
        }
    ),
)
