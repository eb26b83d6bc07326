"""What exists only for earlier releases: their names of options, recipes and folders, and the runs that they started.

The first release had OUT/plan for OUT/manifest, with blocks for shards, and OUT/spool for OUT/artifacts; it kept no progress.
"""

import json
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from pipelines.engine import journal, manifest, packing
from pipelines.engine.manifest import Run
from pipelines.engine.progress import Progress
from pipelines.sources.lists import Entry
from shared import files
from shared.old_names import OldOptions

ANNOTATE_OPTIONS: OldOptions = {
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
TRAIN_RECIPES = {"rooms-painter": "rooms-renderer"}


def upgrade_run(out: str) -> None:
    """Writes the first release's plan as a manifest, and keeps the clips that wait for their shard. Call it with OUT locked."""
    for uri in _plan(out):
        header, *videos = map(json.loads, files.read_bytes(uri).splitlines())
        run = Run(name=header["run"], source=header["source"], recipe=header["knobs"])
        manifest.write(uri.replace("/plan/", "/manifest/"), run, ((row.pop("block"), Entry(**row)) for row in videos))
        files.remove(uri)
    if not files.is_remote(out):
        shutil.rmtree(Path(out, "plan"), ignore_errors=True)
    spool = Path(out, "spool")
    if spool.is_dir():
        for cut in spool.glob("*/*.cut.json"):
            cut.unlink()  # another list of clips than today's; the clips themselves are found by their ids
        spool.rename(Path(out, "artifacts"))


def upgrade_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Removes `after` from the stored options of a run. The order of stages now follows from what they declare."""
    slots = {
        slot: {name: value for name, value in options[slot].items() if name != "after"} for slot in ("cameras", "depth")
    }
    return {**options, **slots}


def start_time(out: str) -> float:
    """When the run first started, or 0. Earlier releases stored no stamps, but a file that is older than this is unchanged."""
    return next((event["time"] for event in journal.read(out, "run")), 0.0)


def caption_options(saved_recipe: Mapping[str, Any]) -> list[str]:
    """The options that keep a resumed run without captions if it began so: `open` and `paper` wrote none at first."""
    return ["caption.kind=none"] if saved_recipe.get("caption", {}).get("kind", "none") == "none" else []


def link_old_folders(export: Path) -> None:
    """Gives the folders of an exported clip their former names too."""
    if (export / "instances").exists():
        (export / "things").symlink_to("instances")


def count_progress(out: str) -> Progress | None:
    """The progress of a run of the first release, counted from its shards; None for other runs."""
    blocks = [json.loads(line)["block"] for uri in _plan(out) for line in files.read_bytes(uri).splitlines()[1:]]
    if not blocks:
        return None
    indexes, committed = packing.list_shards(files.join(out, "shards"))
    progress = packing.count(indexes[name] for name in sorted(committed))
    progress.videos, progress.shards = len(blocks), len(set(blocks))
    progress.complete = progress.shards_committed == progress.shards
    return progress


def _plan(out: str) -> Iterator[str]:
    folder = files.join(out, "plan")
    return files.list_files(folder, (".jsonl",)) if files.exists(folder) else iter(())
