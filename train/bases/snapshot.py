"""Finds or downloads the files of a published base model.

A base is always loaded from a folder. Given a name instead, diffusers and transformers ask the hub even if every file
is cached.
"""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

from ...shared import files, output, tables
from ...shared.errors import InputError
from ...shared.files import local_copy, paths

PARTS = ("transformer", "vae", "text_encoder", "tokenizer", "image_encoder", "image_processor")
"""Subfolders that training reads. Only Wan 2.1 has the last two."""
INDEX = "model_index.json"
SCHEDULER = "scheduler/scheduler_config.json"
LICENCES = ("LICENSE*", "LICENCE*", "MODEL_LICENSE*", "NOTICE*")
"""Files that must accompany every copy of the weights."""
PATTERNS = (*(f"{part}/*" for part in PARTS), INDEX, SCHEDULER, *LICENCES, "README.md")


def find_file(base: str | Path, name: str) -> Path | None:
    """Returns the local path of a base model's optional file, or None if it is absent or cannot be downloaded."""
    try:
        path = fetch(base, [name]) / name
    except OSError:
        return None
    return path if path.exists() else None


def read_json(base: str | Path, name: str) -> dict[str, Any]:
    """Reads an optional JSON file of a base model. Returns {} if it is absent or cannot be downloaded."""
    path = find_file(base, name)
    return tables.read_json(str(path)) if path else {}


def read_licences(base: str | Path) -> dict[str, bytes]:
    """Reads the licence files of a base model by name. The result is empty if the model cannot be reached."""
    try:
        folder = fetch(base, LICENCES)
    except OSError:
        return {}
    return {path.name: path.read_bytes() for pattern in LICENCES for path in folder.glob(pattern) if path.is_file()}


def fetch(base: str | Path, patterns: Sequence[str] = PATTERNS, *, local_files_only: bool = False) -> Path:
    """Returns a local folder with a model's files that match `patterns`, and downloads those that are missing.

    `base` is a folder, a bucket URL, or a hub name with an optional `@revision`. Without a network, the hub's cached
    snapshot is used. Raises OSError if there is none.
    """
    if files.is_remote(base):
        return _download(paths.of(base), patterns)
    if Path(base).is_dir():
        return Path(base)

    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HFValidationError

    name, _, revision = str(base).partition("@")
    options: dict[str, Any] = {"allow_patterns": list(patterns), "local_files_only": local_files_only}
    try:
        return Path(snapshot_download(name, revision=revision or None, **options))
    except HFValidationError:
        raise FileNotFoundError("it is neither a folder nor a name on the hub") from None


def without_address(base: str) -> str:
    """Downloads a base model from a bucket URL and returns its local path. Any other name is returned unchanged."""
    return str(fetch(base)) if files.is_remote(base) else base


def _download(model: paths.AnyPath, patterns: Sequence[str]) -> Path:
    if not model.is_dir():
        raise FileNotFoundError(f"there is no folder {model}")
    if not output.is_settled(model.parent if model.name == "model" else model):
        raise InputError(f"{model}: is being written; wait for that command to end, or repeat it if it was interrupted")
    return local_copy.fetch(model, patterns)
