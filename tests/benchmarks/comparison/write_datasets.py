"""Writes the two datasets that both versions read and train on. Its argument is the list of the demo's videos.

`real` has small clips in several shards, with estimated labels, of which some are excluded. `rooms` has exact labels,
without which some losses would be 0.
"""

import sys

from tests.released.observing import prepare

REAL = (
    "--set=cut={frames: 13, min_frames: 13, fps: 24, height: 64, width: 96, max_clips_per_shot: 4}",
    "--set=fleet.clips_per_shard=4",
)
ROOMS = ("--set=cut={frames: 9, height: 64, width: 96}",)
CURATE = ("--set=duplicates=null", "--set=checks.coverage=null", "--set=report.previews=0")
"""These checks would keep none of the real clips, which are alike and too short for depth."""


def write(videos: str) -> None:
    for source, folder, options in (videos, "real", REAL), ("rooms:4", "rooms", ROOMS):
        prepare("annotate", source, folder, "--recipe=embedded", "--inline", *options)
        prepare("curate", folder, *CURATE)


if __name__ == "__main__":
    write(*sys.argv[1:])
