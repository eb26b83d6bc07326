"""The secrets that work on a cluster may need, by the names of their environment variables.

Ray does not encrypt what it sends, so each command names the keys that its workers use, and sends no others.
"""

import os
from collections.abc import Collection

HUB = frozenset(("HF_TOKEN",))
S3 = frozenset(("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"))
NONE = frozenset[str]()


def for_storage(*locations: object) -> frozenset[str]:
    """Returns the keys for the buckets that these paths, addresses or options name."""
    return S3 if any("s3://" in str(location) for location in locations) else NONE


def read(keys: Collection[str]) -> dict[str, str]:
    """Returns those of these keys that are set here, as environment variables for a Ray actor or task."""
    return {name: os.environ[name] for name in keys if os.environ.get(name)}
