"""Lets `annotate` and `status` resume and read runs that earlier releases started.

b531e8c had OUT/plan for OUT/manifest, with blocks for shards, and OUT/spool for OUT/artifacts; it kept no progress.
"""

import json
import shutil
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from pipelines.annotate.redo import label_options
from pipelines.engine import manifest, packing
from pipelines.engine.manifest import Run
from pipelines.engine.progress import Progress
from pipelines.sources.lists import Entry
from shared import files
from shared.config import load


def upgrade(out: str) -> None:
    """Writes the plan of b531e8c as a manifest, and keeps the clips that wait for their shard. Call it with OUT locked."""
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


def todays_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """The stored options of a run as `reuse.label_options` has them today: new ones with their defaults, old ones replaced."""
    from pipelines.recipes import AnnotateRecipe

    own = {
        slot: {name: value for name, value in options[slot].items() if name != "after"} for slot in ("cameras", "depth")
    }
    return label_options(load(AnnotateRecipe, {**options, **own}))


def count_progress(out: str) -> Progress | None:
    """The progress of a run of b531e8c, counted from its shards; None for other runs."""
    blocks = [json.loads(line)["block"] for uri in _plan(out) for line in files.read_bytes(uri).splitlines()[1:]]
    if not blocks:
        return None
    committed = packing.committed_shards(files.join(out, "shards"))
    progress = Progress(videos=len(blocks), shards=len(set(blocks)), shards_committed=len(committed))
    for indexes in committed.values():
        progress.add_rows(packing.read_rows(indexes))
    progress.complete = progress.shards_committed == progress.shards
    return progress


def _plan(out: str) -> Iterator[str]:
    folder = files.join(out, "plan")
    return files.list_files(folder, (".jsonl",)) if files.exists(folder) else iter(())
