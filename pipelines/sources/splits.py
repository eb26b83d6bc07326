"""The split that a user gives a video by the name of a folder."""

from ...shared.shards.index import SPLIT_FOLDERS


def infer_from_path(root: str, uri: str) -> str:
    """Returns the split of the outermost folder below `root` that is named like one, such as `val/`, or else ""."""
    prefix = root.rstrip("/") + "/"
    folders = uri.removeprefix(prefix).lower().split("/")[:-1] if uri.startswith(prefix) else ()
    return next((SPLIT_FOLDERS[name] for name in folders if name in SPLIT_FOLDERS), "")
