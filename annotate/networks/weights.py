"""Finds network weights in a file, the weights folder, a cache, the hub or at a URL."""

import contextlib
import json
import os
import re
import sys
import threading
import zipfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, BinaryIO, Protocol, runtime_checkable

from ...shared import files
from ...shared.config import Config
from ...shared.errors import InputError, NotFound, StorageError
from ...shared.files import denials, url_secrets
from ...shared.process import device, heartbeat
from . import download_errors, sharing

_PRETRAINED_BYTES = {
    "Intel/zoedepth-nyu-kitti": 1_380_374_404,
    "HuggingFaceTB/SmolVLM2-256M-Video-Instruct": 1_025_998_224,
    "HuggingFaceTB/SmolVLM2-2.2B-Instruct": 9_000_000_000,
    "google/siglip2-base-patch16-224": 1_500_800_904,
}
"""The size of the weights of each model of transformers that is a default."""
_PRETRAINED_REVISIONS = {
    "Intel/zoedepth-nyu-kitti": "f364d4c7936e91f465abba182208dd68142bf0ca",
    "HuggingFaceTB/SmolVLM2-256M-Video-Instruct": "9cda5c165b28c68a52e9bb542d2b89f0f6963709",
    "HuggingFaceTB/SmolVLM2-2.2B-Instruct": "482adb537c021c86670beed01cd58990d01e72e4",
    "google/siglip2-base-patch16-224": "75de2d55ec2d0b4efc50b3e9ad70dba96a7b2fa2",
}
"""The revision of each default model of transformers, unless a recipe names another."""
_NEVER_USED = re.compile(r"fusion_stage\.layers\.0\.residual_layer1\.|^pooler\.|mask_token$|num_batches_tracked$")
"""Matches weights that inference never reads, and that published checkpoints such as Intel/dpt-large omit."""
_NOT_SETTINGS = [
    "*/*",
    "*.safetensors",
    "*.bin",
    "*.pt",
    "*.pth",
    "*.ckpt",
    "*.h5",
    "*.msgpack",
    "*.ot",
    "*.onnx*",
    "*.gguf",
]
"""The files of a repository that are neither configuration nor tokenizer."""
_PROGRESS_EVERY_S = 1.0
_ANSWER_TIMEOUT_S = 10.0
_pinned: dict[str, str] = {}


@runtime_checkable
class Loadable(Protocol):
    """A network that can load a published checkpoint, and checks its keys and shapes strictly."""

    def load_checkpoint(self, weights: Any) -> Any: ...


def folder() -> Path:
    """Returns the folder for weights that a user provides. Downloads from a URL go there too by default.

    It is WORLDREEL_WEIGHTS, by default ~/.cache/worldreel/weights.
    """
    return Path(os.environ.get("WORLDREEL_WEIGHTS") or Path.home() / ".cache" / "worldreel" / "weights")


@dataclass(frozen=True, kw_only=True)
class Network:
    """Describes the published weights of a network: where to get them, their license, and how to load them."""

    name: str
    source: str
    """A hub id (owner/name), the path of a file, or a URL."""
    former_source: str | None = None
    """The hub id before the repository moved. Weights that are stored under it are used, but never downloaded."""
    file: str = "model.safetensors"
    """The path of the weights in the hub repository; for a URL, their path in `cache`."""
    companions: tuple[str, ...] = ()
    """Small files of the same hub repository that are loaded with it."""
    cache: Path | None = None
    """The only folder in which an external model looks for its weights.

    For a hub id, it has the layout of the hub's cache.
    """
    other_file: str | None = None
    """Another official name of the same weights. It is used if it is beside `place`, but never downloaded."""
    revision: str | None = None
    num_bytes: int
    licence: str
    notice: str = ""
    """Terms that the user has to accept first; empty if there are none."""
    alternative: str = field(default="", compare=False)
    """A sentence that tells the user what to use if the weights cannot be downloaded; empty if nothing can."""
    build: Callable[[], Loadable] | None = field(compare=False)
    """Builds the network without weights; None if transformers or an external model loads them."""
    is_pretrained: bool = False
    """Whether transformers loads the whole repository. The path is then a folder, as `save_pretrained` writes one."""
    signed: str = field(default="", repr=False, compare=False)
    """The URL with its secrets, if it has any, for the download only. `source` then holds the URL without them."""

    def __post_init__(self) -> None:
        if self.cache is None and (public := url_secrets.public(self.source)) != self.source:
            object.__setattr__(self, "signed", self.source)
            object.__setattr__(self, "source", public)

    @property
    def is_url(self) -> bool:
        return "://" in self.source

    @property
    def is_file(self) -> bool:
        """Whether the source is a path on this machine."""
        return not self.is_url and Path(self.source).suffix in (".safetensors", ".pth", ".pt", ".bin")

    @property
    def is_unpinned(self) -> bool:
        """Whether worldreel would take the weights from the hub's main branch, which may move."""
        return not (self.revision or self.is_url or self.is_file or self.cache)

    def with_alternative(self, problem: object) -> str:
        """Returns the message for weights that cannot be had: the problem, and what to use in their place."""
        return f"{problem}. {self.alternative}" if self.alternative else str(problem)

    @property
    def place(self) -> Path:
        """The local path at which the weights are expected, and where a user can put them by hand.

        For a hub ID with a `cache`, it is the repository's folder in that cache.
        """
        if self.cache is not None:
            return self.cache / (self.file if self.is_url else f"models--{self.source.replace('/', '--')}")
        if self.is_pretrained:
            return folder() / self.source
        return Path(self.source) if self.is_file else folder() / self.source / self.file


@runtime_checkable
class HasNetworks(Protocol):
    """An annotator that needs published weights."""

    accept_licence: bool

    def networks(self) -> tuple[Network, ...]: ...


@runtime_checkable
class HasStages(Protocol):
    """An annotator whose stages name the weights that they download."""

    def stages(self, key: str) -> tuple[Any, ...]: ...


def needed(recipe: Config) -> Iterator[tuple[str, HasStages, Network]]:
    """Yields (option name, annotator, network) for every network that the recipe's annotators download."""
    for option, value in recipe:
        if isinstance(value, HasStages):
            yield from ((option, value, network) for stage in value.stages(option) for network in stage.networks)


def hub_weights(model: str, revision: str | None, licence: str) -> tuple[Network, ...]:
    """Lists the weights to download from the Hugging Face Hub for a `transformers` model, without fetching them.

    Returns one entry with the model's revision, licence and size (0 if unknown). Returns no entry if `model` is a local
    folder or an invalid hub ID.
    """
    if Path(model).is_dir() or not re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*", model):
        return ()
    return (
        Network(
            name=model.rpartition("/")[2],
            source=model,
            file="config.json",
            revision=revision or _PRETRAINED_REVISIONS.get(model),
            num_bytes=_PRETRAINED_BYTES.get(model, 0),
            licence=licence,
            build=None,
            is_pretrained=True,
        ),
    )


def find(network: Network) -> Path | None:
    """Returns the local path of a network's weights (a file or a model folder), or None. Nothing is downloaded."""
    network = _apply_pinned_revision(network)
    commits = _cached_commits(network.source) if network.is_unpinned else []
    candidates = [network, *(replace(network, revision=commit) for commit in commits)]
    if network.former_source:
        candidates.append(replace(network, source=network.former_source))
    return next(filter(None, map(_find_local_revision, candidates)), None)


def _cached_commits(source: str) -> list[str]:
    """Lists the commits of a repository in the hub's cache, the newest first.

    A download by commit leaves no branch name under which it could be found.
    """
    from huggingface_hub import constants

    snapshots = Path(constants.HF_HUB_CACHE, f"models--{source.replace('/', '--')}", "snapshots").glob("*")
    return [path.name for path in sorted(snapshots, key=lambda path: path.stat().st_mtime, reverse=True)]


def _find_local_revision(network: Network) -> Path | None:
    """Looks for a network's weights at their expected local path, then under their revision in the hub's cache."""
    if network.is_pretrained:
        return _find_pretrained(network)

    for name in filter(None, (network.place.name, network.other_file)):
        if (path := network.place.with_name(name)).is_file():
            return path
    if network.is_file or network.is_url:
        return None

    from huggingface_hub import try_to_load_from_cache

    cached = [
        try_to_load_from_cache(network.source, file, cache_dir=network.cache, revision=network.revision)
        for file in (network.file, *network.companions)
    ]
    return Path(str(cached[0])) if all(isinstance(path, str) for path in cached) else None


def _find_pretrained(network: Network) -> Path | None:
    from huggingface_hub import try_to_load_from_cache

    config = try_to_load_from_cache(network.source, network.file, revision=network.revision)
    folders = [network.place, *([Path(config).parent] if isinstance(config, str) else [])]
    return next((path for path in folders if (path / network.file).is_file() and files_at(path)), None)


def files_at(path: Path) -> list[Path]:
    """Lists the weight files in a `transformers` model folder, or returns `[path]` if the path is no folder.

    The list is empty if the folder has no weights, or lacks a file of a sharded checkpoint.
    """
    if not path.is_dir():
        return [path]
    for name in ("model.safetensors", "pytorch_model.bin"):
        if (path / name).is_file():
            return [path / name]
        with contextlib.suppress(OSError, ValueError, KeyError):
            shards = sorted(set(json.loads((path / f"{name}.index.json").read_text())["weight_map"].values()))
            if all((path / shard).is_file() for shard in shards):
                return [path / shard for shard in shards]
    return []


def size_at(path: Path) -> int:
    """The total size in bytes of the weights at a path."""
    return sum(file.stat().st_size for file in files_at(path))


def get_pretrained(model: str, revision: str | None) -> str:
    """Returns the folder for `from_pretrained`, given a folder or a hub ID. Downloads the model if needed."""
    networks = hub_weights(model, revision, "")
    return str(get(networks[0])) if networks else model


def load_pretrained(auto_class: Any, folder: str, **options: Any) -> Any:
    """Loads a `transformers` model. Raises InputError for missing weights, which the library would leave random."""
    from transformers.utils import logging as transformers_logging

    has_bars = transformers_logging.is_progress_bar_enabled()
    transformers_logging.disable_progress_bar()  # it would break the command's own
    try:
        net, report = auto_class.from_pretrained(folder, output_loading_info=True, **options)
    finally:
        if has_bars:
            transformers_logging.enable_progress_bar()

    missing = sorted(name for name in report["missing_keys"] if not _NEVER_USED.search(name))
    if missing:
        problem = f"its checkpoint lacks weights of {type(net).__name__} ({len(missing)}, such as {missing[0]})"
        raise InputError(f"{problem}; use a checkpoint that was trained for this task")
    return net


def cannot_load(option: str, model: str, error: Exception) -> InputError:
    """Returns the InputError for any error with which transformers refuses a model."""
    return InputError(f"{option}={model}: transformers cannot load it ({' '.join(str(error).split())[:400]})")


def get(network: Network, fetch_command: str = "worldreel tools weights fetch") -> Path:
    """Returns the local path of a network's weights (a file or a model folder), and downloads them if necessary.

    If the download fails, raises InputError with the command to run and the path at which to put the weights. Raises
    StorageError if the server stays busy or does not answer, or if this machine cannot store the weights.
    """
    if (path := find(network)) is not None:
        return path
    if network.is_file:
        raise InputError(f"{network.name}: the weights file {network.source} does not exist")

    download = _download_from_url if network.is_url else _download_from_hub
    try:
        with _reporting_progress():
            return download_errors.retry(network.name, lambda: download(_apply_pinned_revision(network)))
    except Exception as error:  # offline, gated, moved: the clients raise a dozen kinds
        if failure := _explain_local_failure(network, error):
            raise failure from None
        if isinstance(error, StorageError):
            raise StorageError(network.with_alternative(error)) from None

        reason = " ".join(str(error).split()).split(". ")[0][:160]
        if not network.is_url and (denial := denials.explain_hub_denial(network.source, error)):
            reason = str(denial)
        hub_files = f"{'the files' if network.is_pretrained else network.file} of {network.source}"
        server, wanted_files = ("its server", network.source) if network.is_url else ("the hub", hub_files)
        problem = f"{network.name}: not on this machine, and {server} did not provide it"
        remedy = f"run `{fetch_command}` with an internet connection, or put {wanted_files} at {network.place}"
        if network.alternative:
            raise InputError(f"{network.with_alternative(problem)}. Otherwise, {remedy}. Cause: {reason}") from None
        raise InputError(f"{problem} ({reason}): {remedy}") from None


def _explain_local_failure(network: Network, error: Exception) -> StorageError | None:
    """Returns an error that names the folder that could not take a download, or None if the cause lies elsewhere."""
    if network.cache is None and not network.is_url:
        return denials.explain_cache_failure(network.name, error)
    if (failure := denials.describe_local_failure(error)) is None:
        return None

    cache = network.cache or folder()
    setting = "WORLDREEL_WEIGHTS"
    if cache != folder():  # only ViPE has caches of its own
        setting = f"cameras.weights_dir, or without it {'TORCH_HOME' if network.is_url else 'HF_HOME'},"
    return StorageError(
        f"{network.name}: cannot be downloaded, because {cache} cannot be written ({failure}). "
        f"Set {setting} to a folder that you may write to and that has room, and repeat the command."
    )


@contextlib.contextmanager
def _reporting_progress() -> Iterator[None]:
    """Sends heartbeats from a background thread, so that a long download does not make the worker time out.

    A download that stalls is still ended by the timeout of its HTTP client.
    """
    is_done = threading.Event()

    def report() -> None:
        while not is_done.wait(_PROGRESS_EVERY_S):
            heartbeat.report_progress()

    threading.Thread(target=report, daemon=True).start()
    try:
        yield
    finally:
        is_done.set()


def _download_pretrained(network: Network) -> Path:
    """Downloads a `transformers` model from the Hugging Face Hub, and returns its folder.

    The weights come last and in one format only, so a folder that has them is complete.
    """
    from huggingface_hub import snapshot_download

    snapshot_download(network.source, revision=network.revision, ignore_patterns=_NOT_SETTINGS)
    for pattern in ("*.safetensors", "pytorch_model*.bin"):
        path = Path(
            snapshot_download(network.source, revision=network.revision, allow_patterns=pattern, ignore_patterns="*/*")
        )
        if files_at(path):
            return path
    raise InputError("the model's repository has no PyTorch weights")


def _download_from_hub(network: Network) -> Path:
    """Downloads a network's weights and accompanying files from the Hugging Face Hub, and returns the weights' path."""
    from huggingface_hub import hf_hub_download

    if network.is_pretrained:
        return _download_pretrained(network)
    cache: dict[str, Any] = {} if network.cache is None else {"cache_dir": network.cache}
    names = (network.file, *network.companions)
    paths = [hf_hub_download(network.source, name, revision=network.revision, **cache) for name in names]
    return Path(paths[0])


def _download_from_url(network: Network) -> Path:
    """Downloads a weights file atomically, and returns its path. Rejects truncated downloads and HTML pages."""
    from huggingface_hub import constants

    from ...shared.files import web

    if constants.HF_HUB_OFFLINE:
        raise ConnectionError("HF_HUB_OFFLINE forbids downloads")

    def download(file: BinaryIO) -> None:
        try:
            with web.get(network.signed or network.source) as response:
                if response.headers.get("Content-Type", "").startswith("text/html"):  # Google Drive beyond its quota
                    raise InputError("the server answered with a web page instead of the weights file")
                file.writelines(web.read_chunks(response))
        except web.Refused as error:
            if network.cache is not None or error.status not in (401, 403):
                raise
            raise InputError(
                "the server denies access; the signature of a URL is never stored, "
                "so pass a valid signed URL with --set"
            ) from None
        except web.Unavailable as error:  # `write_whole` would blame the disk for an OSError
            raise InputError(str(error)) from error

    files.write_whole(str(network.place), download)
    return network.place


def ask_hub(network: Network) -> Any:
    """Fetches the metadata of a weights file, such as its commit, from the Hugging Face Hub.

    Raises:
        NotFound: If the hub does not offer the file, or this machine is offline.
        InputError: If the revision does not exist, or this machine's settings prevent the request.
        StorageError: If the hub stays busy or silent, or its cache cannot be used.
    """
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

    if constants.HF_HUB_OFFLINE:
        raise NotFound("HF_HUB_OFFLINE forbids downloads")
    url = hf_hub_url(network.source, network.file, revision=network.revision)
    try:
        return download_errors.retry(network.name, lambda: get_hf_file_metadata(url, timeout=_ANSWER_TIMEOUT_S))
    except StorageError as error:
        raise StorageError(network.with_alternative(error)) from None
    except Exception as error:  # offline, gated, moved: the client raises a dozen kinds
        explained = download_errors.explain(f"{network.source} at {network.revision or 'main'}", error)
        if isinstance(explained, NotFound | StorageError):  # the caller chooses another network, or none would help
            raise explained from None
        raise InputError(network.with_alternative(explained)) from None


def find_revision(network: Network) -> str | None:
    """Returns the hub commit of the cached weights, or the one that a download would get. None means unknown."""
    if (path := find(network)) is not None:
        return next((ancestor.name for ancestor in (path, *path.parents) if ancestor.parent.name == "snapshots"), None)
    try:
        return ask_hub(network).commit_hash
    except NotFound:
        return None


def pin(revisions: Mapping[str, str]) -> None:
    """Sets the revisions that this process uses for networks which name none, by their hub IDs."""
    _pinned.clear()
    _pinned.update(revisions)


def _apply_pinned_revision(network: Network) -> Network:
    return replace(network, revision=_pinned.get(network.source)) if network.is_unpinned else network


def check(network: Network, path: Path) -> None:
    """Checks that a weights file has the keys and shapes of the network, without reading its values.

    Raises InputError if it does not. For weights that transformers or an external model loads, only the file format is
    checked.
    """
    import torch

    from .loading import read_shapes

    if network.build is None:
        for file in files_at(path):
            if file.suffix == ".safetensors":
                read_shapes(file)
            elif not _is_torch_file(file):
                raise InputError(
                    f"{file}: is damaged, expected the weights of {network.name}; delete it and fetch it again"
                )
        return

    with torch.device("meta"):
        empty = network.build()
    try:
        empty.load_checkpoint(read_shapes(path))
    except InputError as error:
        raise InputError(str(error).replace("the state dict", str(path), 1)) from None


def _is_torch_file(path: Path) -> bool:
    """Checks whether the file is a complete zip archive, or begins like the older pickle format of `torch.save`."""
    with path.open("rb") as file:
        return file.read(2) == b"\x80\x02" or zipfile.is_zipfile(file)


def device_of(gpus: float) -> str:
    """Returns "cuda" if `gpus`, the requested fraction of a GPU, is positive, and "cpu" otherwise.

    Raises InputError if a GPU is requested but none is usable. A worker that only loads proxies leaves that check to
    its network process, because it would initialize CUDA.
    """
    if gpus <= 0:
        return "cpu"
    if not sharing.is_loading_proxies():
        _prepare_gpu(gpus)
    return "cuda"


def _prepare_gpu(gpus: float) -> None:
    """Checks that this process can use a GPU, and makes its products exact."""
    if device.default().type != "cuda":
        no_gpu_message = (
            f"an annotator asks for {gpus:g} GPUs, but this process sees none. To run it on the CPU, set its "
            "option gpus=0, as in --set depth.gpus=0."
        )
        raise InputError(device.why_unusable() or no_gpu_message)
    use_exact_products()


def use_exact_products() -> None:
    """Makes a GPU's products of float32 matrices exact.

    NVIDIA's containers round their factors to TF32, whose steps are half a pixel for coordinates above 512.
    """
    import torch

    torch.backends.cuda.matmul.allow_tf32 = False


def release_gpu_memory() -> None:
    """Releases the unused GPU memory that torch has cached, so that other processes can use it."""
    if (torch := sys.modules.get("torch")) and torch.cuda.is_initialized():
        torch.cuda.empty_cache()
