"""Checks the folder of a model that worldreel saved, before anything is loaded from it.

The libraries would replace some missing parts by random ones, and fail on damaged files without naming them. A model's
`training.json` has the names and checksums of its files. Earlier releases recorded only names, or nothing, so every
file is also opened.
"""

import itertools
import json
import logging
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from ...shared.errors import InputError
from ...shared.output import checksums
from ..bases import snapshot
from ..config import ModelConfig
from ..config.upgrade import load_model_config
from . import origin, upgrade

log = logging.getLogger(__name__)

TRAINING = "training.json"
"""The file that records how a model was trained, and the checksums of its other files."""
LOADED = ("model.yaml", *snapshot.PARTS, "scheduler", "decoder", *upgrade.RENDERER_FOLDERS)
"""The files and subfolders that decide what a model generates."""
_ADVICE = "restore it, or copy the model again"


def list_files(model: Path) -> list[str]:
    """Lists the relative paths of all files and links below a folder."""
    paths = (path for path in model.rglob("*") if path.is_symlink() or not path.is_dir())
    return sorted(path.relative_to(model).as_posix() for path in paths)


def describe_files(model: Path) -> dict[str, Any]:
    """Returns the file names and checksums of a newly saved model, as entries for its `training.json`."""
    names = list_files(model)
    return {
        "files": sorted([TRAINING, *names]),
        "checksums": {name: checksums.of_file(str(model / name)) for name in names},
        "strict": True,
    }


def check(model: Path, entries: Collection[str] = LOADED) -> None:
    """Verifies a saved model before it is loaded, and raises InputError if a file is missing or damaged.

    `entries` names the files and subfolders to check. A wrong checksum is an error for weights, if `training.json` is
    marked `strict`. For other files it only causes a warning, because people edit them.
    """
    metadata = _read_json(model / TRAINING) if (model / TRAINING).exists() else {}
    for pattern in itertools.chain(metadata.get("files", ()), _list_required_files(model)):
        if pattern.partition("/")[0] in entries and not any(path.is_file() for path in model.glob(pattern)):
            raise InputError(f"{model / pattern}: is missing, so the model is incomplete; {_ADVICE}")

    # Release 0.2.1475 wrote checksums but did not enforce them. Its models lack `strict`, and only get a warning.
    for entry in entries:
        for path in sorted([model / entry, *model.glob(f"{entry}/[!.]*")]):
            if path.is_file():
                checksum = metadata.get("checksums", {}).get(path.relative_to(model).as_posix())
                _check_file(path, checksum, is_strict=metadata.get("strict", False))


def check_base(model: ModelConfig) -> None:
    """Checks the base model of a new run for missing or damaged files, if it is a model that worldreel saved.

    Its decoder or renderer may be absent, so that users can train a new one.
    """
    if not snapshot.find_file(model.base, "model.yaml") and not snapshot.find_file(model.base, TRAINING):
        return

    folder = snapshot.fetch(model.base, (*snapshot.PATTERNS, *origin.TRAINED_PATTERNS, TRAINING))
    optional = {"decoder", *upgrade.RENDERER_FOLDERS}
    if model.text.kind == "cached":
        optional |= {"text_encoder", "tokenizer"}
    check(folder, [entry for entry in LOADED if entry not in optional or (folder / entry).exists()])


def _list_required_files(model: Path) -> Iterator[str]:
    """Yields glob patterns of the files that a saved model must have, given the options in its `model.yaml`."""
    yield "model.yaml"
    options = load_model_config(model / "model.yaml")

    networks = ["vae", "transformer", "decoder"]
    if options.text.kind != "cached":
        networks.append("text_encoder")
    for name in networks:
        yield f"{name}/*.safetensors"
        yield f"{name}/config.json"

    if options.text.kind == "t5":
        yield "tokenizer/tokenizer_config.json"
    if options.renderer:
        yield f"{upgrade.renderer_folder(model).name}/*.safetensors"


def _check_file(path: Path, checksum: str | None, *, is_strict: bool) -> None:
    """Checks that a model's JSON or safetensors file can be parsed, and compares any file with its checksum.

    A checksum mismatch raises InputError for weights if `is_strict`, and otherwise logs a warning.
    """
    if path.suffix == ".json":
        _read_json(path)
    if path.suffix == ".safetensors":
        _open_weights(path)

    if checksum in (None, checksums.of_file(str(path))):
        return
    if is_strict and path.suffix == ".safetensors":
        hint = f"if you have replaced it yourself, delete its line among the checksums in {TRAINING}"
        raise InputError(f"{path}: has changed since training wrote it, and may be damaged; {_ADVICE}; {hint}")
    log.warning(f"{path}: was changed after training. The changed file is used.")


def _read_json(path: Path) -> Any:
    try:
        return json.loads(path.read_bytes())
    except ValueError:
        raise InputError(f"{path}: is damaged, expected JSON; {_ADVICE}") from None


def _open_weights(path: Path) -> None:
    """Raises InputError if a safetensors file has a damaged header, or another length than the header states."""
    try:
        with safe_open(path, "pt"):
            pass
    except SafetensorError:
        raise InputError(f"{path}: is damaged or cut off, expected weights; {_ADVICE}") from None
