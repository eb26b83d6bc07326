"""Merges the curated dataset folders `first` and `second` into `merged`: python examples/merge_datasets.py

Both folders may use the same shard names, so it links the shards under new names. docs/maintain.md gives the steps
before and after it.

A video whose kept clips come from both folders may be exported as several shots. Different videos with the same path
keep their own shots and splits, but a path in a filter or a list applies to all of them.
"""

import json
import shutil
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import yaml

folders = [Path("first"), Path("second")]
logs = [log for folder in folders for log in folder.rglob("removed.jsonl")]
removals = [json.loads(line) for log in logs for line in log.read_text().splitlines() if line]
removed_hashes = {removal.get("sha256", "") for removal in removals if "clip" not in removal}
reviews = {}
not_copies = []

selections = [pq.read_table(folder / "selection.parquet") for folder in folders]
columns = [name for name in selections[0].column_names if all(name in other.column_names for other in selections)]
assert {"split_key", "work_key"} <= {*columns}, "Curate both folders again, so that their videos keep their splits."
for folder, selection in zip(folders, selections):
    curated = set(zip(selection["clip_id"].to_pylist(), selection["work_key"].to_pylist()))
    for tar in folder.glob("shards/*.tar"):
        for row in pq.read_table(tar.with_suffix(".parquet"), columns=["clip_id", "work_key", "status"]).to_pylist():
            is_new = row["status"] == "annotated" and (row["clip_id"], row["work_key"]) not in curated
            assert not is_new, f"Curate {folder} again, because its clip {row['clip_id']} was labeled since."

Path("merged/shards").mkdir(parents=True)
for number, folder in enumerate(folders):
    assert not (folder / "undecided.json").exists(), f"Keep or replace the clips of the changed videos in {folder}."
    for tar in folder.glob("shards/*.tar"):
        link = Path(f"merged/shards/{number}-{tar.name}")
        link.symlink_to(tar.resolve())
        index = shutil.copy(tar.with_suffix(".parquet"), link.with_suffix(".parquet"))
        for row in pq.read_table(index).to_pylist():
            assert row.get("source_sha256") not in removed_hashes, f"Remove {row['source']} from {folder} too."
    for replaced in folder.glob(".worldreel/replaced"):  # reviews and lists may name the former IDs of clips
        shutil.copytree(replaced, "merged/.worldreel/replaced", dirs_exist_ok=True)
    for file in folder.glob(".worldreel/searched/*.parquet"):  # which clips `remove` found to be copies, and which not
        Path("merged/.worldreel/searched").mkdir(parents=True, exist_ok=True)
        shutil.copy(file, f"merged/.worldreel/searched/{number}-{file.name}")
    for file in folder.glob("selection.reviews.json"):
        for clip, mark in json.loads(file.read_text()).items():
            assert reviews.setdefault(clip, mark) == mark, f"The reviews of {clip} disagree."
    for file in folder.glob(".worldreel/reviews.json"):
        not_copies += json.loads(file.read_text()).get("not_copies", [])

Path("merged/removed.jsonl").write_text("\n".join(map(json.dumps, removals)))
Path("merged/reviews.json").write_text(json.dumps(reviews))
Path("merged/.worldreel").mkdir(exist_ok=True)
Path("merged/.worldreel/reviews.json").write_text(json.dumps({"not_copies": not_copies}))
pq.write_table(pa.concat_tables(table.select(columns) for table in selections), "merged/selection.parquet")

# Each folder has its own lists, so the merged ones name the clips that those have dropped or let pass.
recipe = yaml.safe_load((folders[0] / "selection.yaml").read_text())
rows = [row for table in selections for row in table.select(["clip_id", "reasons"]).to_pylist()]
for option in ("drop_list", "keep_list"):
    dropped = {row["clip_id"] for row in rows if any(reason.startswith(option) for reason in row["reasons"])}
    listed = dropped if option == "drop_list" else {row["clip_id"] for row in rows} - dropped
    Path(f"merged/{option}.txt").write_text("\n".join(sorted(listed)))
    recipe[option] = f"merged/{option}.txt" if dropped else None
Path("merged/curate.yaml").write_text(yaml.safe_dump(recipe))
