"""False alarms of the rules that skip a video, drop frames or change pixels.

The beginning of each video in DATA is stored in several encodings, with fades and before plain backgrounds. Other
variants have repeated frames, a cut, a black bar or a 360° projection, which the rules should detect.

Every rule runs on every variant. An alarm is false unless the variant was made to raise it, or
the file `--known` says that the video itself has that property, as in {"news": ["overlay", "cut"]}.
"""

import argparse
import json
import logging
import os
import shutil
import tempfile
import zlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path

import cv2
import numpy as np

from tests.benchmarks.footage_variants import FPS, LONG_SIDE_PX, NUM_FRAMES, VARIANTS
from worldreel.annotate.ingest.cut import Cut, Span, load_clip, screen_and_cut
from worldreel.annotate.ingest.screen import Screen
from worldreel.pipelines import sources
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth import layouts
from worldreel.shared import video
from worldreel.shared.errors import InputError

SKIP_REASONS = ("360° video", "180° video", "split screen", "transition", "luminance", "contrast", "frozen")
RULES = ("label video", "stills", *SKIP_REASONS, "cut", "repeats", "crop", "overlay", "fisheye")
CUT = Cut(frames=81, min_frames=5, fps=FPS, height=176, width=320)
"""Gives one clip for each shot, with consecutive frames, so that a dropped frame is visible as a gap."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs the input filters on edited variants of real videos, and prints their false alarms and detections."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("data", type=Path)
    parser.add_argument("--only", default="", help="patterns of the videos to take, separated by blanks")
    parser.add_argument("--part", choices=("tuning", "held-out"), help="take one half of the videos, chosen by name")
    parser.add_argument("--known", type=Path, help="a JSON file with the rules that rightly act on each video")
    parser.add_argument("--variants", type=Path, default=Path("build/variants"), help="where the variants are kept")
    options = parser.parse_args(arguments)
    cv2.setNumThreads(1)
    known_rules = json.loads(options.known.read_text()) if options.known else {}

    alarms = {}
    for name, sequence in layouts.find(options.data, options.only.split()).items():
        part = "held-out" if zlib.crc32(name.encode()) % 2 else "tuning"
        if sequence.video is None or options.part not in (None, part):
            continue
        for variant, path in write_variants(sequence.video, options.variants / name).items():
            alarms[name, variant] = run_listing_rules(path) | run_cutting_rules(path)
            print(f"{name}, {variant}: {', '.join(sorted(alarms[name, variant])) or '-'}", flush=True)
    print(summarize(alarms, known_rules))


def write_variants(source: Path, folder: Path) -> dict[str, Path]:
    """Writes the missing edited and re-encoded variants of a video to `folder`. Returns all their paths, by name."""
    paths = {name: folder / f"{name}.mp4" for name in VARIANTS}
    missing_names = [name for name, path in paths.items() if not path.exists()]
    if not missing_names:
        return paths

    probed = video.probe(str(source))
    scale = min(LONG_SIDE_PX / max(probed.height, probed.width), 1)
    size = [2 * round(side * scale / 2) for side in (probed.width, probed.height)]
    beginning = islice(video.frames(probed), NUM_FRAMES)
    frames = np.stack([cv2.resize(rgb, size, interpolation=cv2.INTER_AREA) for _, rgb in beginning])

    folder.mkdir(parents=True, exist_ok=True)
    for name in missing_names:
        VARIANTS[name].write(paths[name], frames)
    return paths


def run_listing_rules(path: Path) -> set[str]:
    """Returns the names of the rules that skip this video when an input folder is scanned.

    The video is offered under a file name that suggests an edge map, and as a folder of frames.
    """
    with tempfile.TemporaryDirectory() as folder:
        for name in ("river.mp4", "river_edge.mp4"):
            shutil.copy(path, Path(folder, name))
        Path(folder, "frames").mkdir()
        for number, rgb in video.frames(video.probe(str(path))):
            cv2.imwrite(f"{folder}/frames/{number:03d}.bmp", cv2.cvtColor(rgb, cv2.COLOR_RGB2BGR))
        listed_names = {Path(entry.uri).name for entry in sources.entries(folder)}

    rule_by_name = {"river_edge.mp4": "label video", "frames": "stills"}
    return {rule for name, rule in rule_by_name.items() if name not in listed_names}


def run_cutting_rules(path: Path) -> set[str]:
    """Cuts a video into clips, and returns the names of the input rules that skip, split or alter some of it."""
    spans = screen_and_cut(video.probe(str(path)), CUT, Screen())
    rules = {rule for rule in SKIP_REASONS for span in spans if span.reason.startswith(rule)}
    if any((np.diff(span.frames) > 1).any() for span in spans):
        rules.add("repeats")

    clips = [span for span in spans if not span.reason]
    if len(clips) > 1 and not rules & {"repeats", "transition"}:  # those two rules also divide a video
        rules.add("cut")
    for span in clips:
        rules |= run_pixel_rules(span)
    return rules


def run_pixel_rules(span: Span) -> set[str]:
    """Loads a clip, and returns which of the detectors `crop`, `overlay` and `fisheye` fire on it."""
    # Every third frame gives the default rate of a clip.
    subsampled = replace(span, frames=span.frames[::3], fps=span.fps / 3)
    try:
        clip = load_clip(subsampled, CUT)
    except InputError as error:
        if "fisheye" not in str(error):
            raise
        return {"fisheye"}

    has_acted = {
        "crop": clip.source_map.crop != (0, 0, span.video.width, span.video.height),
        "overlay": clip.overlay is not None,
        "fisheye": clip.source_map.is_estimated,
    }
    return {rule for rule in has_acted if has_acted[rule]}


def summarize(alarms: dict[tuple[str, str], set[str]], known_rules: dict[str, list[str]]) -> str:
    """Formats each input rule's false alarms and detections.

    `alarms` has the rules that fired, by video and variant.
    """
    false_alarms, planted, detected = Counter(), Counter(), Counter()
    for (name, variant), rules in alarms.items():
        expected_rule = VARIANTS[variant].expected_rule
        false_alarms.update(rules - {expected_rule, *known_rules.get(name, ())})
        planted[expected_rule] += 1
        detected[expected_rule] += expected_rule in rules

    rows = [(rule, false_alarms[rule], planted[rule], detected[rule]) for rule in RULES]
    return tables.text(["rule", f"false alarms in {len(alarms)} files", "planted cases", "detected"], rows)


if __name__ == "__main__":
    os.environ.setdefault("SVT_LOG", "1")  # the AV1 encoder otherwise prints its settings for each file
    logging.disable(logging.WARNING)  # every listing warns about the name `river_edge.mp4`
    main()
