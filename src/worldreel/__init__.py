"""The Python API of worldreel, whose names are listed in `__all__`.

Each is imported at first use. In a checkout, the subpackages are links to the five folders at its root.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from .train import extensions

if TYPE_CHECKING:
    from .pipelines.api.clip_dataset import ClipDataset
    from .pipelines.api.clips import label, read_clip, read_clips
    from .pipelines.api.decoding import decode
    from .pipelines.api.generation import generate
    from .pipelines.api.ray_data import collate, ray_dataset
    from .pipelines.api.shots import Shot, ShotFrame, read_shots
    from .pipelines.api.stream import stream_clips
    from .shared.clip import AnnotatedClip
    from .shared.labels.tracks.tracker import track

__all__ = [
    "AnnotatedClip",
    "ClipDataset",
    "Shot",
    "ShotFrame",
    "collate",
    "decode",
    "generate",
    "label",
    "ray_dataset",
    "read_clip",
    "read_clips",
    "read_shots",
    "stream_clips",
    "track",
]
_MODULES = {
    "AnnotatedClip": ".shared.clip",
    "ClipDataset": ".pipelines.api.clip_dataset",
    "Shot": ".pipelines.api.shots",
    "ShotFrame": ".pipelines.api.shots",
    "collate": ".pipelines.api.ray_data",
    "decode": ".pipelines.api.decoding",
    "generate": ".pipelines.api.generation",
    "label": ".pipelines.api.clips",
    "ray_dataset": ".pipelines.api.ray_data",
    "read_clip": ".pipelines.api.clips",
    "read_clips": ".pipelines.api.clips",
    "read_shots": ".pipelines.api.shots",
    "stream_clips": ".pipelines.api.stream",
    "track": ".shared.labels.tracks.tracker",
}


def __getattr__(name: str) -> Any:
    if name == "__version__":  # computed late, because a checkout must ask git
        return import_module(".shared.version", __name__).version()
    if name not in _MODULES:
        raise AttributeError(f"module 'worldreel' has no attribute {name!r}")
    return getattr(import_module(_MODULES[name], __name__), name)


def __dir__() -> list[str]:
    return __all__


def main() -> None:
    """The command `worldreel`."""
    from .pipelines import cli

    cli.main()


def _register_footage_search() -> None:
    from .pipelines.train import footage

    footage.register()


def _register_experiments() -> None:
    from .train.experiments import hooks

    hooks.register()


extensions.providers += [_register_footage_search, _register_experiments]
