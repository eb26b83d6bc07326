"""Where the files of a published base model are on this machine.

A base is always loaded from a folder. Given a name instead, diffusers and transformers ask the hub even if every file is cached.
"""

from collections.abc import Sequence
from pathlib import Path

PARTS = ("transformer", "vae", "text_encoder", "tokenizer", "image_encoder", "image_processor")
"""Subfolders that training reads. Only Wan 2.1 has the last two."""
INDEX = "model_index.json"
PATTERNS = (*(f"{part}/*" for part in PARTS), INDEX)


def find_file(base: str | Path, name: str) -> Path | None:
    """A file that not every base has; None if this one has none, or if it is neither cached nor can be downloaded."""
    try:
        path = fetch(base, [name]) / name
    except OSError:
        return None
    return path if path.exists() else None


def fetch(base: str | Path, patterns: Sequence[str] = PATTERNS, *, local_files_only: bool = False) -> Path:
    """The folder `base`, or else the snapshot of that name in the hub's cache, with the files that match `patterns`.

    Missing files are downloaded; without a network the cached snapshot is used. Raises OSError if there is none.
    """
    if Path(base).is_dir():
        return Path(base)
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HFValidationError

    try:
        return Path(snapshot_download(str(base), allow_patterns=list(patterns), local_files_only=local_files_only))
    except HFValidationError:
        raise FileNotFoundError("it is neither a folder nor a name on the hub") from None
