"""Pins the pretrained weights of a run, so that its frozen networks stay those of its first start.

A base or a VAE in a folder or a bucket is copied into run/pinned. One on the hub is held at its revision. Cached text
embeddings may grow, so only their encoder is compared.
"""

import json
import logging
import shutil
from contextlib import suppress
from functools import partial
from pathlib import Path

import torch

from ....shared import config, files
from ....shared.errors import InputError
from ....shared.files import local_copy, paths
from ....shared.files.paths import AnyPath
from ... import bases
from ...bases import snapshot
from ...bases.base import network_config
from ...config import ModelConfig, TrainRecipe
from ...encoding import text_encoders
from ...saved import integrity, loading, origin, text_cache

log = logging.getLogger(__name__)

Pins = dict[str, str]
"""Identifies the weights behind each model name in the recipe.

A value is a folder's fingerprint, `@` and a hub revision, or the first values of a text embedding.
"""

FOLDER = "pinned"
_PINS = f"{FOLDER}/pins.json"
_PATTERNS = {"base": (*snapshot.PATTERNS, *origin.TRAINED_PATTERNS, "adapters/*"), "vae": ("vae/*",)}
"""The files that a model reads from the value of each of these options."""


def read(run_folder: AnyPath) -> Pins:
    """Reads the versions of the pretrained weights at the run's last start. Releases up to 0.2.1098 saved none."""
    return json.loads((run_folder / _PINS).read_text()) if (run_folder / _PINS).exists() else {}


def locate(recipe: TrainRecipe, run_folder: AnyPath, pins: Pins) -> TrainRecipe:
    """Returns the recipe with its pretrained base or VAE replaced by the run's pinned copy or hub revision, if any."""
    return recipe.model_copy(update={"model": _locate_model(recipe.model, run_folder, pins)})


def _locate_model(model: ModelConfig, run_folder: AnyPath, pins: Pins) -> ModelConfig:
    """Points the model's pretrained weights to the hub revision or the local copy that the run has pinned."""
    locations = {}
    for option, name in sources(model).items():
        if pins.get(name, "").startswith("@"):
            locations[option] = name.partition("@")[0] + pins[name]
        elif name in pins and (run_folder / FOLDER / pins[name]).is_dir():
            locations[option] = str(local_copy.fetch(run_folder / FOLDER / pins[name]))
    return model.model_copy(update=locations)


def pin_versions(model: ModelConfig, run_folder: AnyPath, saved_pins: Pins) -> Pins:
    """Pins the versions of the pretrained weights and text embeddings, so that a resumed run uses the same ones.

    Returns {hub ID or path: version}. When resuming, pass the earlier result as `saved_pins`. Weights that are not on
    the hub are copied into the run folder. Call it from one process only.

    Raises InputError if the pinned weights cannot be restored, or if the text encoder has changed.
    """
    pins: Pins = {}
    for option, name in sources(model).items():
        pins[name] = _pin_weights(model, option, name, run_folder, saved_pins.get(name))

    # A text cache may grow, so it is identified by its embedding of the empty prompt.
    if model.text.kind == "cached":
        name = model.text.folder
        embedding = text_encoders.CachedText(Path(model.text.folder))([""]).flatten()[:16].float()
        pins[name] = saved_pins.get(name) or json.dumps(embedding.tolist())
        if not text_encoders.is_same_embedding(embedding, torch.tensor(json.loads(pins[name]))):
            raise InputError(
                f"{name}: this cache holds the embeddings of another text encoder than the one that {run_folder} "
                "started with. Write the cache again with the original encoder, or start a new run."
            )
        if pins != saved_pins:
            _check_text_cache(model, _locate_model(model, run_folder, pins))
    return pins


def _pin_weights(model: ModelConfig, option: str, name: str, run_folder: AnyPath, saved_pin: str | None) -> str:
    """Pins the version of the pretrained model `name`, which is the value of the option `base` or `vae`.

    For a model on the hub, it returns `@REVISION`. Any other model is copied into the run folder, unless an intact
    copy is there, and the hash of its files is returned.
    """
    patterns = _PATTERNS[option]
    if saved_pin is None:
        # These calls raise a helpful error if the model is missing or incomplete.
        if option == "base":
            integrity.check_base(model)
            bases.find(name)
        else:
            network_config(bases.BASES[0].vae, name, "vae")
        if not paths.of(name).is_dir():
            return "@" + snapshot.fetch(name, ["vae/config.json"]).name
    elif saved_pin.startswith("@"):
        _check_revision(name.partition("@")[0], saved_pin.removeprefix("@"), run_folder)
        return saved_pin
    elif _is_intact(local_copy.fetch(run_folder / FOLDER / saved_pin), patterns):
        return saved_pin

    source = local_copy.fetch(paths.of(name), patterns)
    pin = _copy_model(source, patterns, local_copy.local_path_of(run_folder / FOLDER), saved_pin)
    local_copy.send(run_folder / FOLDER / pin)
    return pin


def _check_revision(name: str, revision: str, run_folder: AnyPath) -> None:
    """Raises InputError if a pinned revision of a model is neither in the local cache nor on the hub."""
    if snapshot.find_file(f"{name}@{revision}", "vae/config.json") is None:
        raise InputError(
            f"{run_folder}: this run needs revision {revision} of {name}, which is not in the Hugging Face cache and "
            "cannot be downloaded. Check the network connection and your access to that model, or set HF_HOME to a "
            "cache that has it."
        )


def _check_text_cache(model: ModelConfig, pinned_model: ModelConfig) -> None:
    """Raises InputError unless the cached text embeddings come from the model's own text encoder.

    The encoder is loaded on the CPU for this. A pretrained base without a text encoder only causes a warning.
    """
    folder = Path(model.text.folder)
    encoder = loading.encoder_behind_cache(pinned_model)
    if encoder is None and bases.is_published(model.base):
        log.warning(
            f"{model.base} has no text encoder, so the trained model will take only the prompts that are "
            f"cached in {folder}."
        )
    elif encoder is None or not text_cache.is_written_by(folder, encoder):
        raise InputError(
            f"{text_cache.describe_mismatch(folder, model)}; "
            "to write a matching cache, run `worldreel tools cache-text` with this run's options and a new folder."
        )


def commit(run_folder: AnyPath, pins: Pins) -> None:
    """Saves the versions of the run's pretrained weights in the run folder, if they have changed."""
    if pins != read(run_folder):
        files.write_whole(run_folder / _PINS, json.dumps(pins, indent=1).encode())


def delete_others(run_folder: AnyPath, pins: Pins) -> None:
    """Deletes the run's copies of pretrained models, except for the versions in `pins`."""
    for copy in (run_folder / FOLDER).glob("[0-9a-f]" * 32):
        if copy.name not in pins.values():
            files.remove_folder(copy)


def sources(model: ModelConfig) -> dict[str, str]:
    """Returns the option that names pretrained weights as {option: value}, or {} if all weights are random."""
    if bases.is_published(model.base):
        return {"base": model.base}
    return {"vae": model.vae} if model.base.startswith("rooms") and model.vae not in ("", "dct") else {}


def _copy_model(source: Path, patterns: tuple[str, ...], folder: Path, expected: str | None) -> str:
    """Copies a model into a subfolder of `folder` that is named after the hash of its files, and returns the hash.

    Raises InputError if the hash is not the `expected` one, or if the source changes while it is copied.
    """
    copy = folder / "partial"
    source_stamp = _hash_file_stats(source, patterns)
    if expected and _fingerprint(source, patterns) != expected:
        raise InputError(
            f"{folder / expected}: the run's copy of {source} is missing or damaged, and {source} no longer holds that "
            "model. Restore one of the two folders, or start a new run."
        )

    shutil.rmtree(copy, ignore_errors=True)
    for name, path in _list_files(source, patterns).items():
        with files.explain_errors(path, "read"), path.open("rb") as file:
            files.write_whole(copy / name, partial(shutil.copyfileobj, file))
    if _hash_file_stats(source, patterns) != source_stamp:
        raise InputError(f"{source} changed while it was copied into {folder}. Run the same command again.")

    fingerprint = expected or _fingerprint(copy, patterns)
    (copy / ".stamp").write_text(_hash_file_stats(copy, patterns))
    shutil.rmtree(folder / fingerprint, ignore_errors=True)
    return copy.rename(folder / fingerprint).name


def _is_intact(copy: Path, patterns: tuple[str, ...]) -> bool:
    """Checks that the files of a copied model still have the hash after which their folder is named.

    They are hashed again only if their sizes or modification times have changed.
    """
    stamp = _hash_file_stats(copy, patterns)
    with suppress(FileNotFoundError):
        if (copy / ".stamp").read_text() == stamp:
            return True

    is_intact = _fingerprint(copy, patterns) == copy.name
    if is_intact:
        (copy / ".stamp").write_text(stamp)
    return is_intact


def _list_files(model: Path, patterns: tuple[str, ...]) -> dict[str, Path]:
    matches = (path for pattern in patterns for path in model.glob(pattern) if path.is_file())
    return {str(path.relative_to(model)): path for path in matches}


def _hash_file_stats(model: Path, patterns: tuple[str, ...]) -> str:
    """Hashes the sizes and modification times of a model's files, which is a cheap way to notice changes."""
    stats = {name: path.stat() for name, path in _list_files(model, patterns).items()}
    return config.digest({name: (stat.st_size, stat.st_mtime_ns) for name, stat in stats.items()})


def _fingerprint(model: Path, patterns: tuple[str, ...]) -> str:
    digests = {name: files.hash_content(path.resolve()) for name, path in _list_files(model, patterns).items()}
    return config.digest(digests)
