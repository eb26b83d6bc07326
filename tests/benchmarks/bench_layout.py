"""What is found in videos (crop, repeated frames, overlays), and what finding it costs relative to screening.

    python tests/benchmarks/bench_layout.py [VIDEO ...]

Without arguments it takes the video of `worldreel demo`.
"""

import cProfile
import pstats
import sys
import time

from worldreel.annotate.ingest.cut import Cut, load_clip, screen_and_cut
from worldreel.annotate.ingest.screen import Screen
from worldreel.pipelines.demo.footage import STREET
from worldreel.shared import video

PARTS = {"layout": "_find_layout", "repeats": "_distinct", "overlays": "find"}
FILES = ("scene_frames.py", "overlays/__init__.py")


def describe(uri: str) -> None:
    for span in screen_and_cut(video.probe(uri), Cut(), Screen()):
        facts = [f"{len(span.frames)} frames at {span.fps:g}/s", span.reason]
        if not span.reason:
            clip = load_clip(span, Cut())
            if (crop := clip.source_map.crop) != (0, 0, span.video.width, span.video.height):
                facts.append(f"crop {crop}")
            if clip.overlay is not None:
                facts.append(f"overlay on {clip.overlay.mean():.1%}")
        print(uri, span.id[:8], ", ".join(filter(None, facts)))


if __name__ == "__main__":
    uris = sys.argv[1:] or [str(STREET.locate())]
    describe(uris[0])  # so that imports are not counted
    with cProfile.Profile(time.process_time) as profile:
        for uri in uris:
            describe(uri)
    totals = {(file, name): row[3] for (file, _, name), row in pstats.Stats(profile).stats.items()}
    seconds = {
        part: sum(total for (file, name), total in totals.items() if name == function and file.endswith(FILES))
        for part, function in PARTS.items()
    }
    whole = next(total for (_, name), total in totals.items() if name == "screen_and_cut")
    screening = whole - seconds["layout"] - seconds["repeats"]
    print(
        f"screening: {screening:.1f} CPU seconds;", ", ".join(f"{k} +{v / screening:.1%}" for k, v in seconds.items())
    )
