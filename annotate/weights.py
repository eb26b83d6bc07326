"""Finds the weights of networks: a file, the weights folder, a cache, the hub or a URL. `depth.transformers` has its own way."""

import contextlib
import os
import threading
import urllib.request
import zipfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO, Protocol, runtime_checkable

from shared import files
from shared.config import Config


@runtime_checkable
class Loadable(Protocol):
    """A network that checks keys and shapes strictly while it loads."""

    def load_checkpoint(self, weights: Any) -> Any: ...


def folder() -> Path:
    """Holds weights that a person put there, or that come from elsewhere than the hub.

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
    """Terms that a person has to accept first; empty: none."""
    build: Callable[[], Loadable] | None
    """Makes the empty network; None: an external model loads the weights."""

    @property
    def is_url(self) -> bool:
        return "://" in self.source

    @property
    def is_file(self) -> bool:
        """Whether the source is a path on this machine."""
        return not self.is_url and Path(self.source).suffix in (".safetensors", ".pth", ".pt", ".bin")

    @property
    def place(self) -> Path:
        """Where a person can put the file, or for a hub id with a `cache`, the repository's folder of another hub cache."""
        if self.cache is not None:
            return self.cache / (self.file if self.is_url else f"models--{self.source.replace('/', '--')}")
        return Path(self.source) if self.is_file else folder() / self.source / self.file


@runtime_checkable
class HasNetworks(Protocol):
    """An annotator that needs published weights."""

    accept_licence: bool

    def networks(self) -> tuple[Network, ...]: ...


def needed(recipe: Config) -> Iterator[tuple[str, HasNetworks, Network]]:
    """Every network of the recipe's annotators, after the name of the option and the annotator that needs it."""
    for option, value in recipe:
        if isinstance(value, HasNetworks):
            yield from ((option, value, network) for network in value.networks())


def find(network: Network) -> Path | None:
    """The file if this machine has it. Needs no internet connection."""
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
    """The file, downloaded if this machine does not have it.

    Raises ValueError, with the command to run and the place to put the file, if that fails.
    """
    if (path := find(network)) is not None:
        return path
    if network.is_file:
        raise ValueError(f"{network.name}: {network.source} does not exist, expected the weights there")
    try:
        return _from_url(network) if network.is_url else _from_hub(network)
    except Exception as error:  # offline, gated, moved: the clients raise a dozen kinds
        reason = " ".join(str(error).split()).split(". ")[0][:160]
        server, what = (
            ("its server", network.source) if network.is_url else ("the hub", f"{network.file} of {network.source}")
        )
        raise ValueError(
            f"{network.name}: not on this machine, and {server} did not give it ({reason}): run `worldreel weights fetch` "
            f"with a network, or put {what} at {network.place}"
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
        with urllib.request.urlopen(network.source, timeout=60) as answer:
            if answer.headers.get_content_type() == "text/html":  # as Google Drive does when its quota is used up
                raise ValueError("it answered with a web page")
            while chunk := answer.read(1 << 20):
                file.write(chunk)
            if answer.length:
                raise ValueError(f"the download ended {answer.length} bytes early")

    files.write_whole(str(network.place), download)
    return network.place


def is_offered(network: Network, seconds: float = 5.0) -> bool:
    """Whether the hub offers the file. No answer within so many seconds, the look-up of its address included, means no."""
    from huggingface_hub import constants, get_hf_file_metadata, hf_hub_url

    if network.is_file or constants.HF_HUB_OFFLINE:
        return False
    answers = []

    def ask() -> None:
        with contextlib.suppress(Exception):  # any kind of error means no
            url = hf_hub_url(network.source, network.file, revision=network.revision)
            answers.append(get_hf_file_metadata(url, timeout=seconds))

    # in a thread, because the system's look-up of an address knows no timeout
    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    thread.join(seconds)
    return bool(answers)


def check(network: Network, path: Path) -> None:
    """Compares keys and shapes of a file with the network, without reading its numbers. Raises ValueError naming what differs.

    Of an external model's weights, only the format of the file is checked.
    """
    import torch

    from annotate.networks.loading import read_shapes

    if network.build is None:
        if path.suffix == ".safetensors":
            read_shapes(path)
        elif not _is_torch_file(path):
            raise ValueError(
                f"{path}: is damaged, expected the weights of {network.name}; delete it and fetch it again"
            )
        return
    with torch.device("meta"):
        empty = network.build()
    try:
        empty.load_checkpoint(read_shapes(path))
    except ValueError as error:
        raise ValueError(str(error).replace("the state dict", str(path), 1)) from None


def _is_torch_file(path: Path) -> bool:
    """A whole zip archive, or the older format of `torch.save`, which begins like a pickle."""
    with path.open("rb") as file:
        return file.read(2) == b"\x80\x02" or zipfile.is_zipfile(file)


def device_of(gpus: float) -> str:
    """The device of an annotator that needs this share of a GPU. Raises ValueError if there is none."""
    import torch

    if gpus <= 0:
        return "cpu"
    if not torch.cuda.is_available():
        raise ValueError(
            f"the annotator asks for {gpus:g} GPUs, this process sees none: set its gpus=0 to run it on the CPU"
        )
    return "cuda"
