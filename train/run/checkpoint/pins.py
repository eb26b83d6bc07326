"""Pins the pretrained weights of a run, so that its frozen networks stay those of its first start.

A base or a VAE in a folder or a bucket is copied into run/pinned. One on the hub is held at its revision. Cached text embeddings
may grow, so only their encoder is compared.
"""

import hashlib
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
from ...models import integrity, origin, text_cache, world_model

log = logging.getLogger(__name__)

Pins = dict[str, str]
"""For each model name in the recipe: a folder's fingerprint, `@` and a revision, or the first values of a text embedding."""

FOLDER = "pinned"
_PINS = f"{FOLDER}/pins.json"
_PATTERNS = {"base": (*snapshot.PATTERNS, *origin.TRAINED_PATTERNS, "adapters/*"), "vae": ("vae/*",)}
"""The files that a model reads from the value of each of these options."""


def read(run: AnyPath) -> Pins:
    """The pins of the run's last start. Runs of the releases up to 2dfab80 have none before they resume."""
    return json.loads((run / _PINS).read_text()) if (run / _PINS).exists() else {}


def locate(recipe: TrainRecipe, run: AnyPath, pins: Pins) -> TrainRecipe:
    """The recipe from which the model is built: it names the run's copy or revision of the base, if there is one."""
    return recipe.model_copy(update={"model": _locate_model(recipe.model, run, pins)})


def _locate_model(model: ModelConfig, run: AnyPath, pins: Pins) -> ModelConfig:
    places = {}
    for option, name in sources(model).items():
        if pins.get(name, "").startswith("@"):
            places[option] = name.partition("@")[0] + pins[name]
        elif name in pins and (run / FOLDER / pins[name]).is_dir():
            places[option] = str(local_copy.fetch(run / FOLDER / pins[name]))
    return model.model_copy(update=places)


def secure(model: ModelConfig, run: AnyPath, known: Pins) -> Pins:
    """Verifies what is pinned and pins the rest. One process calls it. Raises InputError if something pinned has changed."""
    pins: Pins = {}
    for option, name in sources(model).items():
        pin = known.get(name)
        if pin is None:  # these explain what is missing
            if option == "base":
                integrity.check_base(model)
                bases.find(name)
            else:
                network_config(bases.BASES[0].vae, name, "vae")
        if pin is None and not paths.of(name).is_dir():
            pin = "@" + snapshot.fetch(name, ["vae/config.json"]).name
        elif pin is None or not (
            pin.startswith("@") or _is_intact(local_copy.fetch(run / FOLDER / pin), _PATTERNS[option])
        ):
            source = local_copy.fetch(paths.of(name), _PATTERNS[option])
            pin = _copy(source, _PATTERNS[option], local_copy.place(run / FOLDER), pin)
            local_copy.send(run / FOLDER / pin)
        pins[name] = pin
    if model.text.kind == "cached":
        name = model.text.folder
        now = text_encoders.CachedText(Path(model.text.folder))([""]).flatten()[:16].float()
        pins[name] = known.get(name) or json.dumps(now.tolist())
        if not text_encoders.is_same_embedding(now, torch.tensor(json.loads(pins[name]))):
            raise InputError(
                f"{name}: this cache holds the embeddings of another text encoder than the one that {run} started with. "
                "Write the cache again with the original encoder, or start a new run."
            )
        if pins != known:
            _check_cache(model, _locate_model(model, run, pins))
    return pins


def _check_cache(model: ModelConfig, located: ModelConfig) -> None:
    """Raises InputError unless the model's own encoder wrote its cached text. The encoder is loaded for this, on the CPU."""
    folder = Path(model.text.folder)
    encoder = world_model.encoder_behind_cache(located)
    if encoder is None and bases.is_published(model.base):
        log.warning(
            f"{model.base} has no text encoder, so the trained model will take only the prompts that are cached in {folder}."
        )
    elif encoder is None or not text_cache.is_written_by(folder, encoder):
        raise InputError(
            f"{text_cache.describe_mismatch(folder, model)}; "
            "to write a matching cache, run `worldreel tools cache-text` with this run's options and a new folder."
        )


def commit(run: AnyPath, pins: Pins) -> None:
    """Records the pins of a start."""
    if pins != read(run):
        files.write_whole(run / _PINS, json.dumps(pins, indent=1).encode())


def delete_others(run: AnyPath, pins: Pins) -> None:
    """Deletes the copies that these pins do not name."""
    for copy in (run / FOLDER).glob("[0-9a-f]" * 32):
        if copy.name not in pins.values():
            files.remove_folder(copy)


def sources(model: ModelConfig) -> dict[str, str]:
    """The option that names published or trained weights, with its value; nothing if all weights are random."""
    if bases.is_published(model.base):
        return {"base": model.base}
    return {"vae": model.vae} if model.base.startswith("rooms") and model.vae not in ("", "dct") else {}


def _copy(source: Path, patterns: tuple[str, ...], folder: Path, expected: str | None) -> str:
    """Copies a model into `folder`, under its fingerprint, which it returns. Raises InputError if another one is `expected`."""
    copy = folder / "partial"
    before = _stamp(source, patterns)
    if expected and _fingerprint(source, patterns) != expected:
        raise InputError(
            f"{folder / expected}: the run's copy of {source} is missing or damaged, and {source} no longer holds that model. "
            "Restore one of the two folders, or start a new run."
        )
    shutil.rmtree(copy, ignore_errors=True)
    for name, path in _list(source, patterns).items():
        with files.explain_errors(path, "read"), path.open("rb") as file:
            files.write_whole(copy / name, partial(shutil.copyfileobj, file))
    if _stamp(source, patterns) != before:
        raise InputError(f"{source} changed while it was copied into {folder}. Run the same command again.")
    fingerprint = expected or _fingerprint(copy, patterns)
    (copy / ".stamp").write_text(_stamp(copy, patterns))
    shutil.rmtree(folder / fingerprint, ignore_errors=True)
    return copy.rename(folder / fingerprint).name


def _is_intact(copy: Path, patterns: tuple[str, ...]) -> bool:
    """Whether a copy has the fingerprint that is its name. It is read only if the sizes or times of its files have changed."""
    stamp = _stamp(copy, patterns)
    with suppress(FileNotFoundError):
        if (copy / ".stamp").read_text() == stamp:
            return True
    if is_intact := _fingerprint(copy, patterns) == copy.name:
        (copy / ".stamp").write_text(stamp)
    return is_intact


def _list(model: Path, patterns: tuple[str, ...]) -> dict[str, Path]:
    found = (path for pattern in patterns for path in model.glob(pattern) if path.is_file())
    return {str(path.relative_to(model)): path for path in found}


def _stamp(model: Path, patterns: tuple[str, ...]) -> str:
    stats = {name: path.stat() for name, path in _list(model, patterns).items()}
    return config.digest({name: (stat.st_size, stat.st_mtime_ns) for name, stat in stats.items()})


def _fingerprint(model: Path, patterns: tuple[str, ...]) -> str:
    digests = {}
    for name, path in _list(model, patterns).items():
        with path.open("rb") as file:
            digests[name] = hashlib.file_digest(file, "sha256").hexdigest()
    return config.digest(digests)
