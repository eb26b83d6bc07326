"""The README.md of a published dataset. Its code runs as it stands, for somebody who has nothing but the card."""

import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

import yaml

from shared.process import terminal

Codec = Literal["compact", "plain"]
_ARRAYS = {
    "depth": "frames, height, width; along the optical axis, in the unit of the poses; 0 is unknown",
    "flow.forward": "pairs, height, width, 2; optical flow to the next frame, in pixels",
    "motion.dynamic": "frames, height, width; True at dynamic objects",
}
"""What the card reads, if clips have it."""


@dataclass
class Published:
    """What is published, as the card says it."""

    clips: int = 0
    num_bytes: int = 0
    seconds: float = 0.0
    left_out: Counter[str] = field(default_factory=Counter)
    licences: Counter[str] = field(default_factory=Counter)
    annotators: Counter[str] = field(default_factory=Counter)
    groups: Counter[tuple[str, ...]] = field(default_factory=Counter)
    """Counts the clips by their set of labels. Each group is published as its own table, with the same columns in every row."""
    card: str = ""
    """The text of README.md."""

    def add(self, row: Mapping[str, Any]) -> None:
        self.clips += 1
        self.num_bytes += sum(part["size"] for part in row["parts"])
        self.seconds += row["num_frames"] / row["fps"]
        self.licences[row["licence"] or "not stated"] += 1
        self.annotators.update(f"{slot}: {source}" for slot, source in dict(row["annotators"] or {}).items())
        self.groups[labels(row)] += 1

    @property
    def tables(self) -> dict[str, tuple[str, ...]]:
        """The labels of each group, by the name of its table."""
        return {f"clips-{number}" if number > 1 else "clips": group for number, group in enumerate(self.groups, 1)}


def labels(row: Mapping[str, Any]) -> tuple[str, ...]:
    """The members of a clip, without their file extensions."""
    return tuple(sorted(part["name"].rpartition(".")[0] for part in row["parts"] if part["name"] != "json"))


def write(published: Published, title: str, repository: str | None, codec: Codec) -> str:
    """The card of a dataset that goes to a repository of the hub, or stays the folder that the card is in."""
    about = {
        "pretty_name": title,
        "tags": ["video", "depth-estimation", "optical-flow", "camera-pose", "4d", "webdataset"],
        "configs": [{"config_name": name, "data_files": f"shards/{name}-0*.tar"} for name in published.tables],
    }
    has_previews = any({"depth", "motion.dynamic"} <= set(group) for group in published.groups)
    return f"""---
{yaml.safe_dump(about, sort_keys=False)}---
# {as_markdown(title)}

{published.clips:,} video clips ({published.seconds / 60:,.1f} minutes) with depth, cameras, optical flow, scene flow and
motion masks, labeled with worldreel. They take {published.num_bytes / 2**30:.2f} GiB in the compact codec.
Plain arrays take about ten times as much.

{"![Frames with their depth and dynamic pixels](previews.jpg)" if has_previews else ""}

## Load it

{_usage(published.tables["clips"], repository, codec)}

## What is in it

{table("labels", "clips", {", ".join(group): count for group, count in published.groups.items()})}

{table("label and its annotator", "clips", published.annotators)}

{table("licence of the video", "clips", published.licences)}

{table("left out because", "clips", published.left_out) if published.left_out else "No annotated clip was left out."}
"""


def _usage(group: tuple[str, ...], repository: str | None, codec: Codec) -> str:
    """Code that reads clips with these labels, by `datasets` and by `webdataset`."""
    source, download = '"webdataset", data_files="shards/clips-0*.tar"', ""
    reader, shard = '"read_member.py"', '"shards/clips-000000.tar"'
    if repository:
        source, download = f'"{repository}", "clips"', "\nfrom huggingface_hub import hf_hub_download"
        reader, shard = (f'hf_hub_download("{repository}", {name}, repo_type="dataset")' for name in (reader, shard))
    lines = ['video = clip["rgb.mp4"]["bytes"]  # an MP4 file']
    if "cameras" in group:
        lines += [
            'poses = np.array(clip["cameras.npz"]["world_from_cam"])  # frames, 4, 4; camera to world, OpenCV axes',
            'intrinsics = np.array(clip["cameras.npz"]["intrinsics"])  # frames, 4; fx fy cx cy in pixels',
        ]
    imports, read, ending = "", "np.array", "npy"
    if codec == "compact":
        imports, read, ending = "import runpy\n\n", "read_member", "wrz"
        lines += ["", f'read_member = runpy.run_path({reader})["read_member"]']
    lines += [
        f'{name.rpartition(".")[2]} = {read}(clip["{name}.{ending}"])  # {meaning}'
        for name, meaning in _ARRAYS.items()
        if name in group
    ]
    code = "\n".join(lines)
    return f"""{"Anywhere" if repository else "In the folder of this file"}, after `pip install datasets webdataset`:

```python
{imports}import numpy as np
from datasets import Video, load_dataset{download}

clips = load_dataset({source}, split="train", streaming=True)
clip = next(iter(clips.cast_column("rgb.mp4", Video(decode=False))))
{code}
```

The shards are plain tar files. `webdataset` gives the same members as bytes:

```python
import webdataset{download}

shard = {shard}
for clip in webdataset.WebDataset(shard, shardshuffle=False):
    print(clip["__key__"], list(clip))
```

With worldreel installed, `worldreel.read_clips(FOLDER)` reads a copy of this folder as whole clips."""


def table(title: str, count: str, rows: Mapping[str, int]) -> str:
    """A Markdown table of names and numbers."""
    lines = (f"| {as_markdown(name)} | {n:,} |" for name, n in rows.items())
    return "\n".join((f"| {title} | {count} |", "|---|---|", *lines))


def as_markdown(text: str) -> str:
    """Text from outside, such as a licence, that stays text in a card."""
    return re.sub(r"[\\`*<>&|\[\]]", r"\\\g<0>", terminal.plain(" ".join(text.split())))
