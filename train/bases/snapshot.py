"""Where the files of a published base model are on this machine. Everything else loads a base from that folder."""

from pathlib import Path

PARTS = ("transformer", "vae", "text_encoder", "tokenizer", "image_encoder", "image_processor")
"""Subfolders that training reads. Only Wan 2.1 has the last two."""
PATTERNS = [f"{part}/*" for part in PARTS]


def find(base: str, *, download: bool = False) -> Path | None:
    """The folder `base`, or the snapshot of that name in the hub's cache; None if it is not on this machine.

    With `download`, missing files are fetched, and ValueError is raised instead of returning None.
    """
    if Path(base).is_dir():
        return Path(base)
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import LocalEntryNotFoundError

    try:
        return Path(snapshot_download(base, allow_patterns=PATTERNS, local_files_only=not download))
    except LocalEntryNotFoundError:
        if download:
            raise ValueError(f"{base}: not on this machine, and the hub cannot be reached") from None
        return None
