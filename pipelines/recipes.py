"""Defines the built-in recipes of `annotate`, `curate` and `train`, and loads recipes with their `--set` options."""

import logging
import string
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

from pydantic import model_validator

from ..annotate.annotator import Annotator
from ..annotate.cameras.flow_ba import FlowBA
from ..annotate.cameras.vipe import Vipe
from ..annotate.datasets.readers.spatialvid import SpatialVID
from ..annotate.depth.da3 import DA3
from ..annotate.depth.geometry_crafter import GeometryCrafter
from ..annotate.depth.moge2 import MoGe2
from ..annotate.depth.multiview import Multiview
from ..annotate.depth.transformers import ZOE_DEPTH, Transformers
from ..annotate.external.annotators import External, ExternalFlow
from ..annotate.flow.dis import Dis
from ..annotate.flow.sea_raft import SeaRaft
from ..annotate.ingest.cut import Cut
from ..annotate.ingest.rules import LATEST as LATEST_RULES
from ..annotate.ingest.screen import Screen
from ..annotate.motion.options import Motion
from ..annotate.networks import download_errors, weights
from ..annotate.plan import Plan, of_recipe
from ..annotate.text.base import Off
from ..annotate.text.embedding import Embedding
from ..annotate.text.server import ServerCaptioner
from ..annotate.text.transformers import TransformersCaptioner
from ..curate import choices
from ..curate.config import CurateRecipe
from ..shared import config
from ..shared.config import Config, load, precedence
from ..shared.config.loading import parse_override
from ..shared.config.store import Store
from ..shared.errors import InputError, NotFound
from ..shared.files import paths
from ..shared.plugins import Kinds, with_installed
from ..train.config import TrainRecipe
from ..train.config import recipes as published
from ..train.config.model import NEW_BASES
from ..train.config.upgrade import load_train_recipe
from ..train.run import saved_options
from . import path_options, sources, upgrade
from .dataset import manifest
from .dataset.manifest import saved_recipe
from .engine.config import Fleet
from .engine.workers.pool import this_machine
from .self_tests import verdicts
from .sources import datasets
from .sources.imports.options import ImportOptions

log = logging.getLogger(__name__)


FlowChoice = Annotated[Annotator, Kinds("flow", Dis, SeaRaft, ExternalFlow)]
CamerasChoice = Annotated[Annotator, Kinds("cameras", FlowBA, Vipe, External)]
DepthChoice = Annotated[Annotator, Kinds("depth", DA3, GeometryCrafter, MoGe2, Multiview, Transformers, External)]
CaptionChoice = Annotated[Annotator, Kinds("caption", Off, TransformersCaptioner, ServerCaptioner)]
EmbeddingChoice = Annotated[Annotator, Kinds("embedding", Off, Embedding)]


@with_installed("stages", switched_on=False)
class AnnotateRecipe(Config):
    """Options of `worldreel annotate`."""

    source: datasets.Source | None = None
    """Options for reading a public dataset, such as `sintel:FOLDER`, or for importing labels.
    `worldreel tools datasets NAME` lists them. Leave this null to use the defaults."""
    cut: Cut = Cut()
    screen: Screen = Screen()
    flow: FlowChoice = Dis()
    """The method that estimates optical flow. Choose it with `flow.kind`."""
    cameras: CamerasChoice = FlowBA()
    """The method that estimates camera poses and intrinsics. Choose it with `cameras.kind`."""
    depth: DepthChoice = Multiview()
    """The method that estimates depth. Choose it with `depth.kind`."""
    motion: Motion = Motion()
    caption: CaptionChoice = Off()
    """The model that writes a caption for each clip without one. `caption.kind` is `none`, `transformers` (a local
    model) or `server` (an OpenAI-compatible server)."""
    embedding: EmbeddingChoice = Off()
    """The model that computes an image embedding of each clip, for `worldreel clips --search` and for finding
    duplicates. `embedding.kind` is `none` or `transformers`."""
    store: Store = Store()
    fleet: Fleet = Fleet()

    @property
    def annotators(self) -> tuple[Annotator, ...]:
        return tuple(value for _, value in self if isinstance(value, Annotator))

    @property
    def plan(self) -> Plan:
        return of_recipe(self)

    @property
    def horizontal_fov_deg(self) -> float | None:
        """The field of view that the user has given for all videos."""
        return self.cameras.horizontal_fov_deg if isinstance(self.cameras, FlowBA) else None

    @property
    def refines_imported_cameras(self) -> bool:
        return isinstance(self.source, ImportOptions | SpatialVID) and self.source.refine_cameras

    @model_validator(mode="after")
    def _has_a_plan(self) -> "AnnotateRecipe":
        plan = of_recipe(self)
        if self.refines_imported_cameras and not plan.can_refine_cameras:
            raise InputError("source.refine_cameras needs worldreel's own solver. Add `--set cameras.kind=flow_ba`.")
        return self


_FULL = Cut(frames=49, fps=8, height=480, width=720, keep_rest=False)
"""The size and length of clips that CogVideoX-5B-I2V was trained on."""
_SEA_RAFT = SeaRaft(gpus=1, pairs_at_once=16, max_volume_mib=8192)
_INSTANCES = Motion(objects="sam2")
_ZOE_DEPTH = Transformers(model=ZOE_DEPTH.source, weights_licence=ZOE_DEPTH.licence)
_MOGE2_IN_OPEN = MoGe2(variant="L", num_tokens=2500, frames_at_once=7, gpus=1)
"""What `depth.kind=moge2` chooses in `open`. The method's own defaults are made for a CPU."""
_METHODS = ("flow", "cameras", "depth", "caption", "motion", "motion.objects")
"""The options that count as explicitly set when a user names a built-in recipe: its methods, not their settings."""
_NETWORKS = ("flow", "depth", "motion", "caption")
_ON_CPU = tuple(f"{part}.gpus=0" for part in _NETWORKS)
_IMPORT_OPTIONS = tuple(f"source.{name}=" for name in ImportOptions.model_fields)
"""The options of `source` that also apply to the label files of ordinary videos."""

ANNOTATE = {
    "embedded": AnnotateRecipe(),
    "light": AnnotateRecipe(depth=DA3(long_side_px=322), motion=_INSTANCES),
    "open": AnnotateRecipe(
        cut=_FULL,
        flow=_SEA_RAFT,
        depth=DA3(frames_at_once=7, gpus=1),
        motion=_INSTANCES.changed(every=4, gpus=1),
        caption=TransformersCaptioner(gpus=1),
    ),
    "paper": AnnotateRecipe(
        cut=_FULL,
        flow=_SEA_RAFT,
        cameras=Vipe(dense_depth=False),
        depth=GeometryCrafter(),
        motion=Motion(gpus=1),
        caption=TransformersCaptioner(gpus=1),
    ),
}
"""The built-in recipes of `annotate`.

`embedded` needs no weights. `light` adds networks for dense depth and instances that are fast enough for a CPU, and
`open` has networks for a GPU. The licences of both allow commercial use. `paper` has the annotators of the paper. These
last two also write captions.
"""


def cpu_fallback_overrides(name: str, out: str = "", *, on_cluster: bool = False) -> list[str]:
    """Returns the `--set` overrides that move the networks of the GPU recipes `open` and `paper` to the CPU.

    If the dataset folder `out` exists, networks that ran on the CPU stay there, and captioning stays off if it was off.
    For a new folder, `open` falls back to the CPU with a warning if this machine has no GPU, unless it runs
    `on_cluster`, where other machines have the GPUs. Apply these overrides before the user's own.
    """
    if name not in ("open", "paper"):
        return []

    if out and (saved := saved_recipe(out)):
        on_cpu = [f"{section}.gpus=0" for section in _NETWORKS if not saved.get(section, {}).get("gpus")]
        return [*on_cpu, *upgrade.caption_options(saved)]

    if name == "paper" or on_cluster or this_machine(with_gpus=True)["GPU"]:
        return []
    log.warning("This machine has no GPU: the networks run on its CPU, slowly.")
    return [*_ON_CPU]


def saved_depth_overrides(name: str, dataset_folder: str) -> list[str]:
    """Returns the `--set` override with which `light` and `open` continue a dataset folder that has MoGe-2.

    Both names stood for that network in earlier releases, so the command that began the folder must still finish it.
    Apply the override before the user's own. `with_saved_options` then restores the network's other options.
    """
    if name not in ("light", "open") or not (saved := _find_begun_recipe(dataset_folder)):
        return []
    return ["depth.kind=moge2"] if isinstance(saved.depth, MoGe2) else []


def load_for_cluster_and_this_machine(name_or_file: str, overrides: Sequence[str]) -> list[AnnotateRecipe]:
    """Loads a recipe twice: as a GPU cluster runs it, and as this machine does.

    The two may need different weights, because `open` uses another captioner on a CPU.
    """
    cpu_overrides = _ON_CPU if name_or_file == "open" and not this_machine(with_gpus=True)["GPU"] else ()
    return [annotate_recipe(name_or_file, [*options, *overrides]) for options in ((), cpu_overrides)]


def choose_auto_recipe(
    dataset_folder: str, *, fetch: bool = True, given_labels: frozenset[str] = frozenset()
) -> tuple[AnnotateRecipe | dict[str, Any], str]:
    """Chooses the labeling methods for `--recipe auto`, and downloads their weights.

    An existing dataset folder continues with its saved recipe. A new folder gets each network of `light` that can be
    downloaded and passes its self-test. ZoeDepth can replace Depth Anything 3, and the methods of `embedded` replace
    the rest.

    Args:
        fetch: If False, no network is downloaded or run.
        given_labels: The labels that come with the videos. The networks for them are neither downloaded nor run.

    Returns:
        The recipe, and a warning about needed networks that it lacks, or "" if it lacks none.
    """
    if saved := saved_recipe(dataset_folder):
        return upgrade.with_cut_options(saved), ""

    light = ANNOTATE["light"]
    unusable_by_reason = defaultdict[str, list[str]](list)
    needs_depth = "raw_depth" not in given_labels
    needs_objects = "instances" not in given_labels

    def obtain(subject: verdicts.NetworkUnderTest) -> bool:
        is_needed = needs_objects if subject.label in ("mask", "box") else needs_depth
        problem = _find_problem(subject, dry_run=not (fetch and is_needed))
        if problem and is_needed:
            name, reason = problem
            unusable_by_reason[reason].append(name)
        return not problem

    depth, focal, sam, detector = verdicts.list_testable_networks(light.plan, light.motion)
    zoe_depth, *_ = verdicts.list_testable_networks(light.changed(depth=_ZOE_DEPTH).plan, light.motion)

    recipe = light
    depth_effect = objects_effect = ""
    if not (obtain(depth) and obtain(focal)):
        if obtain(zoe_depth):
            recipe = recipe.changed(depth=_ZOE_DEPTH)
            depth_effect = "ZoeDepth estimates the depth instead."
        else:
            recipe = recipe.changed(depth=Multiview())
            depth_effect = "Clips get depth only if their camera travels."

    if not obtain(sam):
        recipe = recipe.changed(motion=Motion())
        objects_effect = "Objects are not segmented."
    elif not obtain(detector):
        recipe = recipe.changed(motion=light.motion.changed(detector=None))
        objects_effect = "Objects are found only by their motion."
    if not unusable_by_reason:
        return recipe, ""

    effects = filter(None, [depth_effect if needs_depth else "", objects_effect if needs_objects else ""])
    causes = [f"Cannot use {' or '.join(names)}, because {reason}." for reason, names in unusable_by_reason.items()]
    remedy = "`worldreel tools weights list --recipe light` shows where to get the weights."
    return recipe, " ".join([*causes, *effects, remedy])


def _find_problem(subject: verdicts.NetworkUnderTest, *, dry_run: bool) -> tuple[str, str] | None:
    """Downloads and tests a network. Returns None if it is usable, and otherwise the name of the culprit and why."""
    for network in subject.networks:
        if reason := _fetch_weights(network, dry_run=dry_run):
            return network.name, reason
    reason = verdicts.why_unusable(subject, dry_run=dry_run)
    return (subject.name, reason) if reason else None


def _fetch_weights(network: weights.Network, *, dry_run: bool) -> str | None:
    """Downloads a network's weights if they are missing. Returns None on success, or why they are unavailable.

    They are unavailable if this machine is offline, or the download is denied. Other errors, such as a busy hub, are
    raised, because the dataset would otherwise keep a weaker recipe permanently. `dry_run` only asks the hub whether it
    offers the weights.
    """
    if weights.find(network) is not None:
        return None

    try:
        weights.ask_hub(network)
    except NotFound as error:
        return f"the weights are not on this machine and {error}"
    if dry_run:
        return None

    log.info(f"Downloading {network.name} ({network.num_bytes / 1e6:.0f} MB, licence {network.licence})")
    try:
        weights.get(network)
    except InputError as error:
        if not download_errors.is_denied(error):
            raise
        problem = str(error).removesuffix(f". {network.alternative}")  # the caller falls back by itself
        return f"the download failed: {problem}"
    return None


def annotate_recipe(
    name_or_file: str | dict[str, Any] | AnnotateRecipe, overrides: Sequence[str], source: str = ""
) -> AnnotateRecipe:
    """Loads and validates the options of `worldreel annotate`.

    Args:
        name_or_file: The name of a built-in recipe, the path of a YAML file, or options that are already loaded.
        overrides: The `NAME=VALUE` strings of `--set`.
        source: The videos to label. If it names a public dataset, as in `sintel:FOLDER`, then overrides of the form
            `source.NAME=VALUE` configure that dataset's reader.
    """
    dataset = sources.parse_dataset(source)
    source_options = [option for option in overrides if option.startswith("source.")]
    dataset_options = [option for option in source_options if not option.startswith(_IMPORT_OPTIONS)]
    if dataset is None and dataset_options:
        raise InputError(
            f"--set {dataset_options[0]}: SOURCE names no dataset, "
            "and this option applies only to the datasets that `worldreel tools datasets` lists"
        )

    source_kind = dataset[0] if dataset else "video"
    kind_override = [f"source.kind={source_kind}"] if dataset or source_options else []

    base = _resolve_recipe(name_or_file, ANNOTATE) if isinstance(name_or_file, str) else name_or_file
    if name_or_file == "open" and ("depth.kind", "moge2") in map(parse_override, overrides):
        base = precedence.as_defaults(ANNOTATE["open"].changed(depth=_MOGE2_IN_OPEN))
    if isinstance(name_or_file, str) and isinstance(base, AnnotateRecipe):
        base = precedence.with_explicit_paths(base, _METHODS)
    all_overrides = [*kind_override, *overrides]
    recipe = upgrade.load_recipe(AnnotateRecipe, base, all_overrides, advise=isinstance(name_or_file, str))

    path_options.check(recipe)
    return recipe


def with_saved_options(recipe: AnnotateRecipe, dataset_folder: str) -> AnnotateRecipe:
    """Fills the options of `annotate` that the user did not set with the values saved in the dataset folder.

    It logs the values that this changes. The worker options in `fleet` are not restored. For a new folder, the recipe
    is returned unchanged.
    """
    if not (saved := _find_begun_recipe(dataset_folder)):
        return recipe

    saved_values = dict(saved)
    del saved_values["fleet"]
    filled = precedence.fill(recipe, saved_values)

    requested = with_saved_cut_options(recipe, dataset_folder)
    effective = with_saved_cut_options(filled, dataset_folder)
    if message := precedence.describe_kept(dataset_folder, requested, effective):
        log.info(message)
    return filled


def _find_begun_recipe(dataset_folder: str) -> AnnotateRecipe | None:
    """Loads the recipe with which labeling has begun in a dataset folder. Returns None for a new folder."""
    saved = saved_recipe(dataset_folder) if manifest.list_files(dataset_folder) else None
    return upgrade.load_dataset_recipe(AnnotateRecipe, saved) if saved else None


def with_saved_cut_options(recipe: AnnotateRecipe, dataset_folder: str) -> AnnotateRecipe:
    """Fills unset options for cutting videos into clips from an existing dataset, so that its clips stay the same.

    A new dataset gets the latest version of the cutting rules, which its recipe then records.
    """
    saved = saved_recipe(dataset_folder)
    values = upgrade.cut_options(saved) if saved else {"rules": LATEST_RULES}
    unset = {name: value for name, value in values.items() if getattr(recipe.cut, name) is None}
    return recipe.changed(cut=recipe.cut.changed(**unset))


def with_source_defaults(recipe: AnnotateRecipe, source: str) -> AnnotateRecipe:
    """Returns the labeling options with a dataset reader that suits `source`, such as Sintel's for `sintel:FOLDER`.

    Reader options that already suit it are kept, and others are replaced by the defaults. Plain videos need no reader.
    """
    dataset = sources.parse_dataset(source)
    kind = dataset[0] if dataset else "video"
    if recipe.source is None or recipe.source.kind != kind:
        default = datasets.DATASETS[dataset[0]] if dataset else None
        recipe = AnnotateRecipe.model_validate(recipe.model_dump() | {"source": default})

    # If ViPE estimates the cameras, ignore SpatialVID's own labels, unless the user asks for them.
    if isinstance(recipe.source, SpatialVID) and recipe.source.labels is None and isinstance(recipe.cameras, Vipe):
        return recipe.changed(source=recipe.source.changed(labels=False))
    return recipe


def reference_recipe(name_or_file: str, overrides: Sequence[str] = ()) -> AnnotateRecipe:
    """Loads the annotation recipe with which `evaluate` labels generated videos.

    Unless `overrides` say otherwise, it writes no captions, and a recipe with ViPE's cameras also uses ViPE's depth, as
    in the paper's Table 2.
    """
    recipe = annotate_recipe(name_or_file, [*cpu_fallback_overrides(name_or_file), "caption.kind=none", *overrides])
    if isinstance(recipe.cameras, Vipe) and not any(option.startswith("depth.kind=") for option in overrides):
        return recipe.changed(cameras=recipe.cameras.changed(dense_depth=True), depth=Multiview())
    return recipe


CURATE = {"default": CurateRecipe()}


def curate_recipe(name_or_file: str, overrides: Sequence[str]) -> CurateRecipe:
    """Loads the options of `worldreel curate` from a built-in recipe or a YAML file, and applies `--set`."""
    base = _resolve_recipe(name_or_file, CURATE)
    recipe = base if isinstance(base, CurateRecipe) else choices.read_recipe(str(base), advise=True)
    return load(CurateRecipe, recipe, overrides)


class _TrainRecipes(Mapping[str, TrainRecipe]):
    """The built-in recipes of `train` by name. Those of the experiments are imported only if they are asked for."""

    def __getitem__(self, name: str) -> TrainRecipe:
        return published.BY_NAME[name] if name in published.BY_NAME else self._experimental()[name]

    def __iter__(self) -> Iterator[str]:
        return iter((*published.BY_NAME, *self._experimental()))

    def __len__(self) -> int:
        return len(published.BY_NAME) + len(self._experimental())

    @staticmethod
    def _experimental() -> dict[str, TrainRecipe]:
        from ..train.experiments.recipes import BY_NAME

        return BY_NAME


TRAIN = _TrainRecipes()
FINETUNE = "finetune"
"""The name of the training recipe that is derived from its base."""


def train_recipe(name_or_file: str, overrides: Sequence[str]) -> TrainRecipe:
    """Loads the options of `worldreel train` from a built-in recipe or a YAML file, and applies `--set`."""
    recipe = load_train_recipe(_resolve_train_recipe(name_or_file, overrides), overrides, advise=True)
    path_options.check(recipe)
    return recipe


def recipe_of_run(run_folder: str, name_or_file: str | None, overrides: Sequence[str]) -> TrainRecipe:
    """Loads the training options for a new or resumed run in `run_folder`.

    `name_or_file` is a built-in recipe or a YAML file. None means the run's own recipe, or `tiny` for a new run. A
    resumed run starts from its saved options, which a YAML file and `overrides` can change. Raises InputError for a
    built-in recipe that is not the run's.
    """
    if (name_or_file is None or _is_built_in(name_or_file)) and (saved_path := saved_options.find_recipe(run_folder)):
        base = precedence.as_defaults(load_train_recipe(saved_path))
        if name_or_file is not None:
            _check_recipe_of_run(run_folder, base, name_or_file, overrides)
        saved_options.log_on_first_rank(f"Using the options that are saved in {saved_path}. Change them with `--set`.")
        requested = load_train_recipe(base, overrides)
    else:
        name_or_file = name_or_file or "tiny"
        requested = load_train_recipe(_resolve_train_recipe(name_or_file, overrides), overrides)
        requested.check_limits(precedence.list_explicit_paths(requested), where=name_or_file)
    recipe = saved_options.fill(requested, run_folder)
    path_options.check(recipe)

    previous_recipe = saved_options.read_recipe(run_folder)
    return recipe if previous_recipe is None else path_options.with_saved_path_spelling(previous_recipe, recipe)


def _is_built_in(name: object) -> bool:
    """Checks whether this is the name of a built-in training recipe. A file's name does not import the experiments."""
    return isinstance(name, str) and not config.is_file_name(name) and (name == FINETUNE or name in TRAIN)


def _check_recipe_of_run(run_folder: str, saved: TrainRecipe, name: str, overrides: Sequence[str]) -> None:
    """Raises InputError unless an existing run was started with the built-in recipe `name`, or has its options."""
    started_with = saved_options.read_recipe_name(run_folder)
    if started_with == name:
        return

    # The base of `finetune` may be gone, and then its options cannot be derived.
    if started_with is None and name == FINETUNE and _name_origin(saved) is None:
        return
    if name != FINETUNE:
        with suppress(InputError):  # the overrides may fit only the run's own recipe
            requested = load_train_recipe(TRAIN[name], overrides)
            if requested.model_dump() == saved.model_dump() or (
                started_with is None and _begin_alike(requested, saved)
            ):
                return

    own_recipe = f"the recipe `{started_with}`" if _is_built_in(started_with) else "another recipe"
    raise InputError(
        f"{run_folder}: this run was started with {own_recipe}, and the command asks for `{name}`. To train with "
        f"`{name}`, use a new run folder. To continue this run, leave out --recipe."
    )


def _begin_alike(left: TrainRecipe, right: TrainRecipe) -> bool:
    """Compares two recipes by their kind of base and their first stage, for a run that did not record its recipe.

    Their other options prove nothing, because they have changed between releases, and users may have changed them.
    """
    return _name_origin(left) == _name_origin(right) and left.phases[0].stage.kind == right.phases[0].stage.kind


def _name_origin(recipe: TrainRecipe) -> str | None:
    """Returns the built-in or published base that a recipe starts from, or None for a model of another origin."""
    base = recipe.model.base
    if base in NEW_BASES:
        return base.rstrip(string.digits)  # `rooms2` is the second version of `rooms`
    return base if any(base == other.model.base for other in published.BY_NAME.values()) else None


def dump_recipe(command: str, name_or_file: str | None, overrides: Sequence[str]) -> str:
    """Formats the options of `annotate`, `curate` or `train` as commented YAML, for `worldreel config`."""
    loaders = {
        "annotate": (annotate_recipe, "embedded", "SOURCE OUT"),
        "curate": (curate_recipe, "default", "OUT"),
        "train": (train_recipe, "tiny", "OUT RUN"),
    }
    load_recipe, default_name, arguments = loaders[command]
    options = load_recipe(name_or_file or default_name, overrides)

    # A fine-tuned model inherits options from its base model.
    if isinstance(options, TrainRecipe) and options.model.base not in NEW_BASES and Path(options.model.base).is_dir():
        from ..train.saved import origin  # imported late: it loads torch

        options = origin.inherit(options)

    text = config.dump_with_help(options)
    return f"# Save this as my.yaml, change it, and use it: worldreel {command} {arguments} --recipe my.yaml\n\n{text}"


def _resolve_train_recipe(name_or_file: str, overrides: Sequence[str]) -> TrainRecipe | paths.AnyPath:
    """Returns the training recipe of this name, or the path of a recipe file. `finetune` is derived from its base."""
    if name_or_file != FINETUNE:
        return _resolve_recipe(name_or_file, TRAIN, FINETUNE)
    from ..train.run import finetuning  # imported late: it loads torch

    return precedence.as_defaults(finetuning.derive_recipe(overrides))


def _resolve_recipe[R: Config](name_or_file: str, built_in: Mapping[str, R], *derived: str) -> R | paths.AnyPath:
    """Returns the built-in recipe of this name, or the path of a YAML recipe file.

    Any other name raises an InputError that lists the built-in recipes and the further names in `derived`.
    """
    if config.is_file_name(name_or_file):
        return paths.of(name_or_file)
    if name_or_file in built_in:
        return precedence.as_defaults(built_in[name_or_file])
    raise InputError(f"recipe {name_or_file!r}: expected one of {', '.join((*built_in, *derived))}, or a .yaml file")
