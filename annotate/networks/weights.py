"""Finds network weights in a file, the weights folder, a cache, the hub or at a URL. `depth.transformers` finds its own."""

import contextlib
import os
import re
import threading
import urllib.request
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Protocol, runtime_checkable

from shared import files
from shared.config import Config
from shared.errors import InputError

_DOWNLOADS = {
    "Intel/zoedepth-nyu-kitti": ("model.safetensors", 1_380_374_404),
    "HuggingFaceTB/SmolVLM2-256M-Video-Instruct": ("model.safetensors", 1_025_998_224),
    "HuggingFaceTB/SmolVLM2-2.2B-Instruct": ("model.safetensors.index.json", 9_000_000_000),
    "google/siglip2-base-patch16-224": ("model.safetensors", 1_500_800_904),
}
"""For each model of transformers that is a default: a file that shows that it was downloaded, and the bytes of its weights."""


@runtime_checkable
class Loadable(Protocol):
    """A network that checks keys and shapes strictly while it loads."""

    def load_checkpoint(self, weights: Any) -> Any: ...


def folder() -> Path:
    """Returns the folder for weights that a user provides, or that do not come from the hub.

    It is WORLDREEL_WEIGHTS, by default ~/.cache/worldreel/weights.
    """
    return Path(os.environ.get("WORLDREEL_WEIGHTS") or Path.home() / ".cache" / "worldreel" / "weights")


@dataclass(frozen=True, kw_only=True)
class Network:
    """One published set of weights."""

    name: str
    source: str
    """A hub id (owner/name), the path of a file, or a URL."""
    file: str = "model.safetensors"
    """Its path in the hub repository; for a URL, its path in `cache`."""
    companions: tuple[str, ...] = ()
    """Small files of the same hub repository that are loaded with it."""
    cache: Path | None = None
    """For an external model, the only folder in which it looks. For a hub id, it has the layout of the hub's cache."""
    other_file: str | None = None
    """Another official name of the same weights. It is used if it is beside `place`, but never downloaded."""
    revision: str | None = None
    num_bytes: int
    licence: str
    notice: str = ""
    """Terms that the user has to accept first; empty if there are none."""
    build: Callable[[], Loadable] | None
    """Builds the network without weights; None if an external model loads them."""

    @property
    def is_url(self) -> bool:
        return "://" in self.source

    @property
    def is_file(self) -> bool:
        """Whether the source is a path on this machine."""
        return not self.is_url and Path(self.source).suffix in (".safetensors", ".pth", ".pt", ".bin")

    @property
    def place(self) -> Path:
        """The path where a user can put the file. For a hub ID with a `cache`, it is the repository's folder in that cache."""
        if self.cache is not None:
            return self.cache / (self.file if self.is_url else f"models--{self.source.replace('/', '--')}")
        return Path(self.source) if self.is_file else folder() / self.source / self.file


@runtime_checkable
class HasNetworks(Protocol):
    """An annotator that needs published weights."""

    accept_licence: bool

    def networks(self) -> tuple[Network, ...]: ...


def needed(recipe: Config) -> Iterator[tuple[str, HasNetworks, Network]]:
    """Yields (option name, annotator, network) for every network that the recipe's annotators need."""
    for option, value in recipe:
        if isinstance(value, HasNetworks):
            yield from ((option, value, network) for network in value.networks())


def hub_weights(model: str, revision: str | None, licence: str) -> tuple[Network, ...]:
    """The weights that transformers downloads for a model: none for a folder, and with 0 bytes if their size is not known."""
    if Path(model).is_dir() or not re.fullmatch(r"(\w[\w.-]*/)?\w[\w.-]*", model):
        return ()
    file, num_bytes = _DOWNLOADS.get(model, ("config.json", 0))
    name = model.rpartition("/")[2]
    return (
        Network(
            name=name, source=model, file=file, revision=revision, num_bytes=num_bytes, licence=licence, build=None
        ),
    )


def find(network: Network) -> Path | None:
    """Returns the weights file if this machine has it. Needs no internet connection."""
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


def get(network: Network) -> Path:
    """Returns the weights file, and downloads it if this machine does not have it.

    If that fails, raises InputError with the command to run and the path at which to put the file.
    """
    if (path := find(network)) is not None:
        return path
    if network.is_file:
        raise InputError(f"{network.name}: {network.source} does not exist, expected the weights there")
    try:
        return _from_url(network) if network.is_url else _from_hub(network)
    except Exception as error:  # offline, gated, moved: the clients raise a dozen kinds
        reason = " ".join(str(error).split()).split(". ")[0][:160]
        server, what = (
            ("its server", network.source) if network.is_url else ("the hub", f"{network.file} of {network.source}")
        )
        raise InputError(
            f"{network.name}: not on this machine, and {server} did not provide it ({reason}): run `worldreel tools weights fetch` "
            f"with an internet connection, or put {what} at {network.place}"
        ) from None


def _from_hub(network: Network) -> Path:
    from huggingface_hub import hf_hub_download

    cache: dict[str, Any] = {} if network.cache is None else {"cache_dir": network.cache}
    names = (network.file, *network.companions)
    paths = [hf_hub_download(network.source, name, revision=network.revision, **cache) for name in names]
    return Path(paths[0])


def _from_url(network: Network) -> Path:
    from huggingface_hub import constants

    if constants.HF_HUB_OFFLINE:
        raise ConnectionError("HF_HUB_OFFLINE forbids downloads")

    def download(file: BinaryIO) -> None:
        with urllib.request.urlopen(network.source, timeout=60) as response:
            if response.headers.get_content_type() == "text/html":  # as Google Drive does when its quota is used up
                raise InputError("it answered with a web page")
            while chunk := response.read(1 << 20):
                file.write(chunk)
            if response.length:
                raise InputError(f"the download ended {response.length} bytes early")

    files.write_whole(str(network.place), download)
    return network.place


def is_offered(network: Network, seconds: float = 5.0) -> bool:
    """Whether the hub offers the file. No answer within `seconds`, including the DNS lookup, means no."""
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

    if network.is_file or constants.HF_HUB_OFFLINE:
        return False
    answers = []

    def ask() -> None:
        with contextlib.suppress(Exception):  # any kind of error means no
            url = hf_hub_url(network.source, network.file, revision=network.revision)
            answers.append(get_hf_file_metadata(url, timeout=seconds))

    # This runs in a thread, because the system's DNS lookup has no timeout.
    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    thread.join(seconds)
    return bool(answers)


def check(network: Network, path: Path) -> None:
    """Compares a file's keys and shapes with the network, without reading its values. Raises InputError naming what
    differs.

    For an external model's weights, only the file format is checked.
    """
    import torch

    from annotate.networks.loading import read_shapes

    if network.build is None:
        if path.suffix == ".safetensors":
            read_shapes(path)
        elif not _is_torch_file(path):
            raise InputError(
                f"{path}: is damaged, expected the weights of {network.name}; delete it and fetch it again"
            )
        return
    with torch.device("meta"):
        empty = network.build()
    try:
        empty.load_checkpoint(read_shapes(path))
    except InputError as error:
        raise InputError(str(error).replace("the state dict", str(path), 1)) from None


def _is_torch_file(path: Path) -> bool:
    """Whether the file is a complete zip archive, or has the older format of `torch.save`, which begins like a pickle."""
    with path.open("rb") as file:
        return file.read(2) == b"\x80\x02" or zipfile.is_zipfile(file)


def device_of(gpus: float) -> str:
    """Returns the device for an annotator that needs this fraction of a GPU. Raises InputError if there is none."""
    import torch

    if gpus <= 0:
        return "cpu"
    if not torch.cuda.is_available():
        raise InputError(
            f"the annotator asks for {gpus:g} GPUs, this process sees none: set its gpus=0 to run it on the CPU"
        )
    return "cuda"
