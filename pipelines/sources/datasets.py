"""`worldreel tools datasets`, and the list of all datasets that can be a SOURCE."""

import re
from typing import Annotated, Any

import yaml

from ...annotate.datasets.dataset import Dataset, Footage
from ...annotate.datasets.readers.bedlam import Bedlam
from ...annotate.datasets.readers.bedlam2 import Bedlam2
from ...annotate.datasets.readers.capture import Capture
from ...annotate.datasets.readers.dynamic_replica import DynamicReplica
from ...annotate.datasets.readers.kubric import Kubric
from ...annotate.datasets.readers.omniworld import OmniWorld
from ...annotate.datasets.readers.panda70m import Panda70M
from ...annotate.datasets.readers.point_odyssey import PointOdyssey
from ...annotate.datasets.readers.realestate10k import RealEstate10K
from ...annotate.datasets.readers.sintel import Sintel
from ...annotate.datasets.readers.spatialvid import SpatialVID
from ...annotate.datasets.readers.spring import Spring
from ...annotate.datasets.readers.tartanair import TartanAir
from ...annotate.datasets.readers.tartanair_v2 import TartanAirV2
from ...annotate.datasets.readers.virtual_kitti2 import VirtualKitti2
from ...annotate.datasets.synthetic.rooms import Rooms
from ...annotate.datasets.synthetic.simulated import Mujoco, MujocoRgb
from ...shared.config import Config, read_field_docstrings
from ...shared.errors import InputError
from ...shared.plugins import Kinds, kinds
from ...shared.process import messages
from .imports.options import ImportOptions, LabelFolder, NpzFolder, VideosWithPoses, VipeFolder

Source = Annotated[
    PointOdyssey
    | Bedlam
    | Bedlam2
    | DynamicReplica
    | OmniWorld
    | SpatialVID
    | Panda70M
    | VirtualKitti2
    | Spring
    | Sintel
    | TartanAir
    | TartanAirV2
    | Kubric
    | RealEstate10K
    | Capture
    | Mujoco
    | MujocoRgb
    | Rooms
    | VipeFolder
    | NpzFolder
    | VideosWithPoses,
    Kinds("datasets"),
]
"""The options of one dataset. To add a dataset, write its class in annotate/datasets/readers and name it here."""

NamedSource = Dataset | Footage | LabelFolder
"""The options of a source that is written as `KIND:FOLDER`."""

DATASETS: dict[str, NamedSource] = {cls().kind: cls() for cls in kinds(Source) if not issubclass(cls, VideosWithPoses)}
"""Every dataset with its default options, by kind."""

_ALIASES = {
    "vkitti2": "virtual_kitti2",
    "movi": "kubric",
    "re10k": "realestate10k",
    "panda": "panda70m",
    "colmap": "capture",
    "nerfstudio": "capture",
}
_KINDS = _ALIASES | {kind.replace("_", ""): kind for kind in DATASETS}


def kind_of(name: str) -> str | None:
    """Returns a dataset's standard name, or None if it is unknown. Case, `-` and `_` do not matter."""
    return _KINDS.get(re.sub("[_-]", "", name.lower()))


def with_options(kind: str, options: dict[str, Any] | None) -> NamedSource | None:
    """Returns the dataset of this kind, configured with the recipe's `source` options, or None for plain videos."""
    default = DATASETS.get(kind)
    return type(default).model_validate(options) if isinstance(default, Config) and options else default


def is_generated(kind: str) -> bool:
    """Whether scenes are generated instead of read. The name is then followed by a count: `rooms:100`."""
    return isinstance(DATASETS.get(kind), Mujoco | Rooms)


def show(name: str | None = None) -> None:
    """Prints an overview of all supported datasets, or the description and the options of the dataset `name`.

    Raises InputError if no dataset has this name.
    """
    if name is not None:
        kind = kind_of(name.partition(":")[0])
        if kind is None:
            raise InputError(f"there is no dataset {name!r}; `worldreel tools datasets` lists them")
        _print_description(DATASETS[kind])
        _print_options(DATASETS[kind])
        return

    for dataset in DATASETS.values():
        _print_description(dataset)
    messages.result("To see the options of a dataset, run `worldreel tools datasets NAME`.")


def _print_description(dataset: NamedSource) -> None:
    """Prints the command that reads a dataset, where to download it, and its licence, size, labels and layout."""
    about = dataset.about
    messages.result(f"{dataset.kind}: {about.title}")
    rows = {
        "source": f"worldreel annotate {dataset.kind}:{'COUNT' if is_generated(dataset.kind) else 'FOLDER'} OUT",
        "download": about.where,
        "licence": "see source.licence" if isinstance(dataset, ImportOptions) else dataset.licence or "not known",
        "size": about.size,
        "labels": about.brings,
        "layout": about.layout,
    }
    for title, value in rows.items():
        messages.result(f"  {title:8} {value}")


def _print_options(dataset: NamedSource) -> None:
    """Prints each option of a dataset as a `--set` argument, with its default value and its description."""
    assert isinstance(dataset, Config)
    values = dataset.model_dump(mode="json")
    messages.result("  options    (the recipe's cut.fps, cut.height, cut.width and cut.max_clips_per_shot also apply)")
    descriptions = read_field_docstrings(type(dataset))
    for name in type(dataset).model_fields:
        if name != "kind":
            value = yaml.safe_dump(values[name], default_flow_style=True, width=10_000).split("\n...")[0].strip()
            messages.result(f"    --set source.{name}={value}")
            if name in descriptions:
                messages.result(f"        {' '.join(descriptions[name].split())}")
