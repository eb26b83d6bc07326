"""Converts what earlier releases stored when they annotated: their recipes and their dataset folders.

The first release called the manifest `plan`, the artifacts `spool`, and a batch a block. It stored no progress.
"""

import json
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from os import PathLike
from typing import Any

from ..annotate.ingest import rules
from ..shared import files, shards
from ..shared.config import Config, load, yaml_text
from ..shared.config.loading import parse_override
from ..shared.config.old_options import OldOptions, warn_of_old_options
from ..shared.errors import InputError
from ..shared.shards.clip_formats import ClipFormats
from ..shared.video import FOLDER_FPS
from .dataset import journal, shard_statistics, source_time
from .dataset.progress import Progress

_OLD_OPTIONS: OldOptions = {
    "cameras.second_opinion": "",
    "cameras.second_opinion_timeout_s": "",
    "depth.kind=moge": "depth.kind=moge2 depth.variant=L depth.num_tokens=2500",
    "depth.level": "",
    "fleet.block_videos": "fleet.videos_per_shard",
    "fleet.fault_window": "",
    "fleet.lost_attempts": "",
    "fleet.max_fault_share": "fleet.max_failure_share",
    "fleet.max_refused_videos": "",
    "fleet.open_blocks": "",
    "fleet.overlap": "",
    "fleet.screeners": "fleet.cpu_workers",
    "fleet.spool": "fleet.scratch",
    "fleet.spool_gib": "fleet.scratch_gib",
}
_SWITCHES: list[rules.Rule] = [rule for rule, version in rules.FIRST_VERSIONS.items() if version <= 6]
"""The cutting rules that each had an option of their own, up to 0.4.0."""


def finished_batches(names: Collection[str]) -> set[str]:
    """Finds the batches of videos that an early release finished labeling, from the file names in `shards/`."""
    # Those releases wrote a batch's first shard last. So a batch has finished if that shard's index exists, unless
    # there is also a file `BATCH.open`.
    started = {name.rpartition("-")[0] for name in names if re.search(r"(-00|_0000)(\.\d+)?\.parquet$", name)}
    return started - {name.removesuffix(".open") for name in names}


def load_recipe[R: Config](
    model: type[R], stored: R | PathLike[str] | dict[str, Any], overrides: Sequence[str] = (), *, advise: bool = False
) -> R:
    """Loads a recipe of `annotate` that any release may have written, and applies `--set`; see `config.load`."""
    name = str(stored) if isinstance(stored, PathLike) else "recipe"
    cut = None
    if not isinstance(stored, Config):
        stored = yaml_text.copy(stored) if isinstance(stored, dict) else yaml_text.read_mapping(name)
        cut = stored.get("cut")

    _refuse_switches(overrides, cut if isinstance(cut, dict) else {})
    if isinstance(cut, dict) and (advice := _convert_switches(cut)) and advise:
        warn_of_old_options(name, advice)
    return load(model, stored, overrides, old_options=_OLD_OPTIONS, advise=advise, name=name)


def _refuse_switches(overrides: Sequence[str], cut: Mapping[str, Any]) -> None:
    """Raises InputError if `--set` names the switch of a single rule.

    A later `cut.rules_off` replaces an earlier one, so the advice covers all switches, also those of the file's `cut`,
    and the rules that the file, the folder or the command has switched off already.
    """
    paths = {f"cut.{switch}": switch for switch in _SWITCHES}
    removed = [override for override in overrides if parse_override(override)[0] in paths]
    if not removed:
        return
    switches = {switch: cut[switch] for switch in _SWITCHES if cut.get(switch) is not None}
    switches |= {paths[path]: value for path, value in map(parse_override, removed)}
    off = dict(map(parse_override, overrides)).get("cut.rules_off", cut.get("rules_off"))
    advice = _convert_switches(switches, off if isinstance(off, list) else ()) or "see cut.rules and cut.rules_off"
    raise InputError(f"--set {removed[0]}: this option was removed; {advice}")


def _convert_switches(cut: dict[str, Any], already_off: Sequence[str] = ()) -> str:
    """Replaces the switches of single rules in a user's `cut` section, in place, and returns what to write instead.

    Unlike in a dataset folder's recipe, a switch that is missing or null leaves its rule to the folder. An invalid
    value, or a set switch beside the options that replace it, stays in the section, which is then refused.
    """
    is_replaced = cut.get("rules") is not None or cut.get("rules_off") is not None
    convertible = type(None) if is_replaced else bool | None
    switches = {name: cut.pop(name) for name in _SWITCHES if name in cut and isinstance(cut[name], convertible)}
    settings = {}
    if True in switches.values():
        settings["rules"] = 6
    if set(switches.values()) - {None}:
        still_off = [name for name in already_off if name not in switches]
        settings["rules_off"] = still_off + [name for name, value in switches.items() if value is False]
    cut |= settings

    old = ", ".join(f"cut.{name}" for name in switches)
    assignments = (f"cut.{name}={yaml_text.to_inline_yaml(value)}" for name, value in settings.items())
    new = " and ".join(text.replace(" ", "") for text in assignments)  # a shell would split a list at its spaces
    return f"instead of {old}, set {new}" if new else old and f"leave out {old}"


def load_dataset_recipe[R: Config](model: type[R], options: Mapping[str, Any]) -> R:
    """Loads the labeling options that any release saved with a dataset, in its recipe.yaml or its manifest.

    The cutting rules that the dataset predates are off, because the IDs of its clips depend on them. The obsolete
    option `after`, which set the order of camera and depth estimation, is removed.
    """
    methods = {
        section: {name: value for name, value in options[section].items() if name != "after"}
        for section in options.keys() & {"cameras", "depth"}
    }
    return load_recipe(model, with_cut_options(options) | methods)


def with_cut_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a dataset's saved options with its `cut_options` in place of the switches of single rules."""
    cut = {name: value for name, value in options.get("cut", {}).items() if name not in _SWITCHES}
    return {**options, "cut": cut | cut_options(options)}


def cut_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a dataset folder's settings of the newer rules for cutting videos. A rule that it predates is off.

    They include its rate for folders of frames, which earlier releases saved as 24 fps if the user gave none.
    """
    saved = options.get("cut", {})
    if "rules" not in saved:
        saved = saved | rules.to_options([rule for rule in _SWITCHES if saved.get(rule, False) is not False])
    if_missing = {
        "rules": None,
        "rules_off": None,
        "keep_rest": False,
        "import_labels": False,
        "folder_fps": FOLDER_FPS,
    }
    return {name: saved.get(name, value) for name, value in if_missing.items()}


def find_assumed_npz_rate(options: Mapping[str, Any]) -> float | None:
    """Returns the rate at which an earlier release imported the npz files that state none, or None for later imports.

    Those releases took `cut.fps`. They always saved a rate for folders of frames, which this source has no use for.
    """
    return options["cut"]["fps"] if cut_options(options)["folder_fps"] else None


def start_time(dataset_folder: str) -> float:
    """Returns the Unix time of the first run of `annotate` in the dataset folder's journal, or 0 if it has none."""
    return next((event["time"] for event in journal.read(dataset_folder, "run")), 0.0)


def caption_options(saved_recipe: Mapping[str, Any]) -> list[str]:
    """Returns the override that keeps captioning off for a dataset that was started without it.

    Early versions of the recipes `open` and `paper` wrote no captions.
    """
    return ["caption.kind=none"] if saved_recipe.get("caption", {}).get("kind", "none") == "none" else []


def count_progress(dataset_folder: str) -> Progress | None:
    """Counts the videos, clips and shards of a dataset that worldreel's first release wrote, to report its progress.

    That release saved no progress file. Returns None for a dataset of any later release.
    """
    blocks = [
        json.loads(line)["block"]
        for uri in plan_files(dataset_folder)
        for line in files.read_bytes(uri).splitlines()[1:]
    ]
    if not blocks:
        return None

    progress = Progress(shards_committed=len(finished_batches(files.sizes(files.join(dataset_folder, "shards")))))
    shard_statistics.add_batch(
        progress, (shard_statistics.summarize_rows(table.to_pylist()) for table in shards.iter_index(dataset_folder))
    )
    progress.videos = len(blocks)
    progress.shards = len(set(blocks))
    progress.complete = progress.shards_committed == progress.shards
    return progress


def sum_indexes(dataset_folder: str) -> tuple[source_time.SourceTime, ClipFormats]:
    """Adds up the video time and the clip formats of a dataset from its indexes. The first releases kept no sums."""
    time = source_time.SourceTime()
    formats = ClipFormats()
    if files.exists(files.join(dataset_folder, "shards")):
        for table in shards.iter_index(dataset_folder, shard_statistics.COLUMNS):
            shard_sums = shard_statistics.summarize_rows(table.to_pylist())
            time.add(shard_sums["time"])
            formats.merge(shard_sums["formats"])
    return time, formats


def plan_files(dataset_folder: str) -> Iterator[str]:
    folder = files.join(dataset_folder, "plan")
    return files.list_files(folder, (".jsonl",)) if files.exists(folder) else iter(())
