"""Finds or downloads the files of a published base model.

A base is always loaded from a folder. Given a name instead, diffusers and transformers ask the hub even if every file
is cached.
"""

import logging
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from ...shared import files, output, tables
from ...shared.errors import InputError, StorageError
from ...shared.files import denials, local_copy, paths

PARTS = ("transformer", "vae", "text_encoder", "tokenizer", "image_encoder", "image_processor")
"""Subfolders that training reads. Only Wan 2.1 has the last two."""
INDEX = "model_index.json"
SCHEDULER = "scheduler/scheduler_config.json"
LICENCES = ("LICENSE*", "LICENCE*", "MODEL_LICENSE*", "NOTICE*")
"""Files that must accompany every copy of the weights."""
PATTERNS = (*(f"{part}/*" for part in PARTS), INDEX, SCHEDULER, *LICENCES, "README.md")


def find_file(base: str | Path, name: str) -> Path | None:
    """Returns the local path of a base model's optional file, or None if it is absent or the hub is unreachable."""
    try:
        path = fetch(base, [name]) / name
    except OSError:
        return None
    return path if path.exists() else None


def read_json(base: str | Path, name: str) -> dict[str, Any]:
    """Reads an optional JSON file of a base model. Returns {} if it is absent or the hub is unreachable."""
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
    snapshot is used. Raises OSError if there is none, `Denied` if the hub refuses, and StorageError if a download
    breaks off.
    """
    if files.is_remote(base):
        return _download(paths.of(base), patterns)
    if Path(base).is_dir():
        return Path(base)

    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HFValidationError, RepositoryNotFoundError
    from huggingface_hub.utils import httpx

    logging.getLogger(snapshot_download.__module__).addFilter(_is_worth_logging)
    has_whole_folders = any(Path(pattern).name == "*" for pattern in patterns)
    shows_progress = has_whole_folders and not local_files_only and not _is_cached(base, patterns)

    name, _, revision = str(base).partition("@")
    options: dict[str, Any] = {"allow_patterns": list(patterns), "local_files_only": local_files_only}
    try:
        with _progress_bars(are_shown=shows_progress):
            return Path(snapshot_download(name, revision=revision or None, **options))
    except HFValidationError:
        raise FileNotFoundError("it is neither a folder nor a name on the hub") from None
    except OSError as error:
        if denial := denials.explain_hub_denial(name, error):
            raise denial from None
        if isinstance(error, RepositoryNotFoundError):
            raise FileNotFoundError(
                "it is no folder, and the hub has no such model or denies it to you: log in if it is private"
            ) from None
        raise
    except (httpx.TransportError, RuntimeError) as error:  # Xet, which transfers large files, raises RuntimeError
        raise StorageError(
            f"{base}: the download has failed ({error}). Check the network connection and the free space of the "
            "Hugging Face cache (HF_HOME), and repeat the command."
        ) from None


def _is_worth_logging(record: logging.LogRecord) -> bool:
    """Rejects the warning that the hub's client gives for each optional file that a model does not have."""
    return not record.getMessage().startswith("No files matched")


def _is_cached(base: str | Path, patterns: Sequence[str]) -> bool:
    try:
        fetch(base, patterns, local_files_only=True)
    except OSError:
        return False
    return True


@contextmanager
def _progress_bars(*, are_shown: bool) -> Iterator[None]:
    """Switches the hub's progress bars on or off for a block, unless the user's environment decides about them."""
    from huggingface_hub import constants
    from huggingface_hub.utils.tqdm import are_progress_bars_disabled, disable_progress_bars, enable_progress_bars

    if constants.HF_HUB_DISABLE_PROGRESS_BARS is not None:
        yield
        return

    restore = disable_progress_bars if are_progress_bars_disabled() else enable_progress_bars
    switch = enable_progress_bars if are_shown else disable_progress_bars
    switch()
    try:
        yield
    finally:
        restore()


def without_address(base: str) -> str:
    """Downloads a base model from a bucket URL and returns its local path. Any other name is returned unchanged."""
    return str(fetch(base)) if files.is_remote(base) else base


def _download(model: paths.AnyPath, patterns: Sequence[str]) -> Path:
    if not model.is_dir():
        raise FileNotFoundError(f"there is no folder {model}")
    if not output.is_settled(model.parent if model.name == "model" else model):
        raise InputError(f"{model}: is being written; wait for that command to end, or repeat it if it was interrupted")
    return local_copy.fetch(model, patterns)
