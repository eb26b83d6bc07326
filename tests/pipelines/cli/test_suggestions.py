"""Every command that a message suggests works as it is printed, and does what the message promises.

Seeded histories label, curate, view, export and forecast small datasets. Each suggestion in their output is followed
on a copy of the folder. A suggestion that `PROMISES` does not know fails the test, and so does an unused promise.
"""

import contextlib
import functools
import random
import re
import shlex
import shutil
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import cv2
import pytest
from pyarrow import parquet

from tests.support.command import ONE_STEP_EACH, TINY, refusal, terminal_output
from tests.support.networks.text_models import chat_server
from tests.support.workers import quick
from worldreel.pipelines.annotate import captions, pools
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.shared import shards

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_plots")]

SHAPES = [(48, 64), (72, 128), (128, 72)]
FAULTS: dict[str, Callable[[AnnotateRecipe], dict[str, float]]] = {
    "tripod": lambda recipe: {"is_without_parallax": float(recipe.depth.kind == "multiview")},
    "runner": lambda recipe: {"unseen_share": 0.9 * (getattr(recipe.depth, "every", 1) != 1)},
    "jitter": lambda recipe: {
        "has_imported_cameras": 1.0,
        **dict.fromkeys(("rigid_flow_px", "estimated_key_px"), 5.0 * (not recipe.refines_imported_cameras)),
    },
    "ceiling": lambda recipe: {"ground_cue": -0.9},
    "drifting": lambda recipe: {"scale_drift": 0.025},
}
"""The scores that a video gets for the first word of its name, depending on the recipe that labels it."""


class FaultyWorker(quick.QuickWorker):
    """Labels instantly, with the scores of `FAULTS`. A drifting video lacks a score, as if a release had labeled it."""

    def _load(self, threads: int, skipped_stages: tuple[str, ...]) -> Any:
        recipe = self._recipe

        class Labels(quick.Labels):
            def __call__(self, clip: Any, *arguments: Any) -> Any:
                fault = FAULTS.get(Path(clip.source).name.partition("_")[0], lambda recipe: {})
                newer_scores = {} if "drifting" in clip.source else {"transition_share": 0.0}
                labeled = super().__call__(clip, *arguments)
                return labeled.with_(scores={**labeled.scores, **newer_scores, **fault(recipe)})

        return Labels()


@dataclass(frozen=True)
class State:
    """What a folder holds at one time."""

    clips: list[dict[str, Any]]
    selection: list[dict[str, Any]]

    @classmethod
    def read(cls) -> "State":
        path = Path("out/selection.parquet")
        return cls(shards.read_index("out").to_pylist(), parquet.read_table(path).to_pylist() if path.exists() else [])

    def count_frames(self) -> int:
        return sum(clip["num_frames"] for clip in self.clips if clip["status"] == "annotated")

    def count_reasons(self, text: str) -> int:
        return sum(text in " ".join(clip["reasons"]) for clip in self.selection)

    def kept(self, column: str) -> list[Any]:
        return [clip[column] for clip in self.selection if clip["keep"]]


@dataclass(frozen=True)
class Outcome:
    """The result of following a suggestion."""

    message: str
    printed: str
    before: State
    after: State


def shows_whole_frames(outcome: Outcome) -> bool:
    (video,) = re.findall(r"each frame of (\S+)\. ", outcome.message)
    capture = cv2.VideoCapture(video)
    aspect_ratio = capture.get(cv2.CAP_PROP_FRAME_WIDTH) / capture.get(cv2.CAP_PROP_FRAME_HEIGHT)

    def measure_crop(state: State) -> float:
        clip = next(clip for clip in state.clips if clip["source"] == video and clip["status"] == "annotated")
        ratio = clip["width"] / clip["height"] / aspect_ratio
        return 1 - min(ratio, 1 / ratio)

    return f"crop {measure_crop(outcome.before):.0%} " in outcome.message and measure_crop(outcome.after) < 0.01


def removes_reason(text: str) -> Callable[[Outcome], bool]:
    return lambda outcome: outcome.before.count_reasons(text) > outcome.after.count_reasons(text) == 0


def lists_unlabeled_clips(outcome: Outcome) -> bool:
    return "too short" in outcome.printed.lower() and "broken.mp4: not a video" in outcome.printed


def exports_frames_of(shapes: list[tuple[int, int]]) -> Callable[[Outcome], bool]:
    return lambda _: {cv2.imread(str(path)).shape[:2] for path in Path("new").rglob("*.png")} <= set(shapes)


PROMISES: dict[str, tuple[str, Callable[[Outcome], Any]]] = {
    r"In a new dataset folder.*`--set cut.height": ("annotate", shows_whole_frames),
    r"To use it.*`--redo --set cut.keep_rest": ("annotate", lambda o: o.after.count_frames() > o.before.count_frames()),
    r"`--retry failed": ("annotate", lambda o: " 0 failed" in o.printed),
    r"Run `worldreel status": ("", lists_unlabeled_clips),
    r"See why with `worldreel clips": ("", lists_unlabeled_clips),
    r"`worldreel look": ("", lambda o: Path("look/index.html").exists()),
    r"`worldreel curate": ("", lambda o: len(o.after.selection) == len(o.after.clips)),
    r"missing scores.*`worldreel tools score": ("", lambda o: "were skipped" not in terminal_output("curate", "out")),
    r"no depth network.*`--redo --recipe": ("annotate", removes_reason("is_without_parallax")),
    r"sparse depth.*`--redo --set source": (
        "annotate",
        lambda o: "metric: true" in Path("out/recipe.yaml").read_text(),
    ),
    r"on every frame.*`--redo --set depth": ("annotate", removes_reason("unseen_share")),
    r"To refine them.*`--redo --set source": ("annotate", removes_reason("rigid_flow")),
    r"such views.*`--set checks": ("curate", removes_reason("ground_cue")),
    r"To train on them.*`--set splits": ("curate", lambda o: set(o.after.kept("split")) == {"train"}),
    r"return to the defaults.*`--recipe": (
        "curate",
        lambda o: "duplicates: null" not in Path("out/selection.yaml").read_text(),
    ),
    r"only on the clips of about.*`--set fps": ("curate", lambda o: len(set(o.after.kept("fps"))) == 1),
    r"`worldreel train": ("", lambda o: " run2 " in o.message and "Next: repeat the command without" in o.printed),
    r"remaining labels.*`--set partial_clips": ("same", lambda o: "Training also uses" in o.printed),
    r"add captions.*`worldreel tools caption": ("", lambda o: all(c["caption"] for c in o.after.clips if c["parts"])),
    r"without `--dry-run": ("same", lambda o: Path("forecast/model").exists()),
    r"labels failed a check.*`--all": ("export", lambda o: "not kept" not in o.printed and "Exported" in o.printed),
    r"To keep it.*new folder with `--size": ("export", exports_frames_of(SHAPES)),
}
"""For the text up to a suggestion's first words: the command to which its options are added, and its promise."""
MOST_TESTS = {
    "without `--dry-run": 1,
    "missing scores": 1,
    "add captions": 1,
    "In a new dataset folder": 9,
    "To use it": 9,
}
"""How often a promise is tested, by its first words. The others are tested twice."""


def run_command(words: list[str]) -> str:
    """Returns what a command prints. It must succeed, unless it labels the broken video."""
    broken = Path("../videos/broken.mp4")
    meets_broken_video = words[0] == "annotate" and broken.exists() and broken.read_bytes() == b"no video"
    return terminal_output(*words, code=int(meets_broken_video))


class History:
    """Runs commands in the working directory, and follows each suggestion that they print."""

    def __init__(self, followed: Counter[str]) -> None:
        self._commands: dict[str, list[str]] = {}
        self._followed = followed

    def run(self, line: str) -> None:
        words = shlex.split(line)
        self._commands[words[0]] = self._commands["same"] = words
        printed = run_command(words)
        assert printed.count("\nnote: ") <= 2, printed

        for message in re.split(r"\n(?!  )", printed):
            for suggestion in re.finditer(r"`((?:worldreel |--)[^`]*)`", message):
                known = [p for p in PROMISES if re.search(f"{p}[^`]*`$", message[: suggestion.end()], re.DOTALL)]
                assert known, f"add a promise for {suggestion[0]} in: {message}"
                if self._followed[known[0]] < MOST_TESTS.get(known[0].partition(".*")[0], 2):
                    self._followed[known[0]] += 1
                    with restored_afterwards():
                        self._follow(message, shlex.split(suggestion[1]), *PROMISES[known[0]])

    def _follow(self, message: str, words: list[str], base: str, promise: Callable[[Outcome], Any]) -> None:
        before = State.read()
        if words[0] == "worldreel":
            words = words[1:]
        elif words == ["--dry-run"]:
            words = [word for word in self._commands[base] if word != "--dry-run"]
        else:
            words = [*self._commands[base], *words, *["--to=new"] * (base == "export")]
        if "In a new dataset folder" in message:
            shutil.rmtree("out")
        if "--retry" in words:
            quick.video(Path("../videos/broken.mp4"), 99)  # the message asks to fix the cause first

        printed = run_command(words)
        if base == "annotate" and before.selection:
            terminal_output("curate", "out")
        assert promise(Outcome(message, printed, before, State.read())), f"{message}\n{shlex.join(words)}\n{printed}"


@contextlib.contextmanager
def restored_afterwards() -> Iterator[None]:
    """Lets a block change the working directory, and repair the broken video."""
    shutil.copytree(".", "../saved")
    yield
    for path in Path().iterdir():
        shutil.rmtree(path)
    for path in Path("../saved").iterdir():
        path.rename(path.name)
    Path("../saved").rmdir()
    if Path("../videos/broken.mp4").exists():
        Path("../videos/broken.mp4").write_bytes(b"no video")


def live_through(seed: int, history: History) -> None:
    """Makes a random dataset in the working directory, and uses it."""
    rng = random.Random(seed)
    videos = Path("../videos")
    Path("run").mkdir()  # a suggestion must not send a new training there
    fault = list(FAULTS)[seed % len(FAULTS)]
    for number, name in enumerate(["good", fault, rng.choice(list(FAULTS))]):
        height, width = rng.choice(SHAPES)
        frames = rng.choice([11, 12] if seed % 2 else [10, 12, 15, 17, 21, 25])  # 12 leave too few for another clip
        quick.video(videos / f"{name}_{number}.mp4", number, frames=frames, height=height, width=width)
    if rng.random() < 0.4 or seed == 0:
        quick.video(videos / "short.mp4", 9, frames=3)
        (videos / "broken.mp4").write_bytes(b"no video")

    cut = ["frames=9", "height=48", "width=64", "layout.crop=false", f"fps={8 if seed % 2 else 4}"]
    cut.append(f"min_frames={9 if seed == 4 else 5}")
    cut.append(["keep_rest=false", "keep_rest=true", "max_clips_per_shot=1"][seed % 3])
    recipe = "light" if fault == "runner" else "embedded"
    annotate = f"annotate ../videos out --inline --recipe {recipe} {' '.join(f'--set cut.{option}' for option in cut)}"
    history.run(annotate)

    curate = "curate out --fresh --set duplicates=null"
    if seed % 3 == 0:
        history.run(f"{curate} --set splits.validation=0.999 --set splits.test=0")
        history.run("curate out")
        Path("out/selection.parquet").unlink()
    history.run(f"{curate} --set splits.validation=0 --set splits.test=0")
    history.run("clips out")
    history.run("look out")
    if seed % 2:
        history.run("export out --format nerfstudio --workers 1")
        next(videos.glob("*_2.mp4")).unlink()
        history.run(annotate)
    else:
        sizes = "--set=sizes=[{frames: 9, height: 32, width: 48}]"
        history.run(shlex.join(["train", "out", "forecast", "--dry-run", sizes, *ONE_STEP_EACH]))


def test_every_suggested_command_keeps_its_promise(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "_WORKER", f"{__name__}:FaultyWorker")
    monkeypatch.setattr("worldreel.pipelines.curate.run.report", lambda *_: "report")  # it would take most of the time
    followed = Counter[str]()

    with chat_server() as server:
        # The default captioner would have to be downloaded.
        add_captions = functools.partial(captions.add, overrides=server.options, inline=True)
        monkeypatch.setattr(captions, "add", lambda folder, label, *_, **__: add_captions(folder, label))
        for seed in range(len(FAULTS)):
            folder = tmp_path / str(seed) / "work"
            folder.mkdir(parents=True)
            with contextlib.chdir(folder):
                live_through(seed, History(followed))

    assert followed.keys() == PROMISES.keys()


ANNOTATE = "annotate ../videos out --inline"
SAMPLES = "--set 'sizes=[{frames: 9, height: 32, width: 48}]'"
TRAIN = f"train out run --dry-run {SAMPLES}"
EXPORT = "export out --format npz --no-motion --workers 1"
HOLD_OUT = "curate out --set splits.validation=0.999 --set splits.test=0"
REFUSALS: dict[str, tuple[list[str], dict[str, list[str]]]] = {
    "other recipe": (
        [f"{ANNOTATE} --set cut.height=32"],
        {
            "leave out --recipe and --set": [ANNOTATE],
            "add --redo": [f"{ANNOTATE} --set cut.height=32 --redo"],
        },
    ),
    "misspelled option": (
        ["curate out --set min_qualty=0"],
        {"did you mean min_quality": ["curate out --set min_quality=0"]},
    ),
    "training before curation": ([TRAIN], {"run `worldreel curate out` first": ["curate out", TRAIN]}),
    "export before curation": ([f"{EXPORT} --kept"], {"run `worldreel curate": ["curate out", f"{EXPORT} --kept"]}),
    "long samples": (
        ["curate out", TRAIN.replace("frames: 9", "frames: 17")],
        {"Add a shorter size to `sizes`": [TRAIN]},
    ),
    "odd samples": (["curate out", TRAIN.replace("32", "30")], {"the nearest is 9x32x48": [TRAIN]}),
    "all held out": (
        [HOLD_OUT, TRAIN],
        {"add `--set 'splits=[train, validation, test]'`": [f"{TRAIN} --set 'splits=[train, validation, test]'"]},
    ),
    "other export": (
        [EXPORT, f"{EXPORT} --size 32x32"],
        {
            "Use the same options": [EXPORT],
            "another folder with --to": [f"{EXPORT} --size 32x32 --to new"],
            "add --redo": [f"{EXPORT} --size 32x32 --redo"],
        },
    ),
    "whole frames": (
        ["export out --format npz --size whole"],
        {"Use --format realestate10k": ["export out --format realestate10k --size whole --workers 1"]},
    ),
}
"""The commands of which the last is refused, and for each remedy in its message the commands that follow it."""


@pytest.mark.parametrize("name", REFUSALS)
def test_each_remedy_of_a_common_refusal_works(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "_WORKER", f"{__name__}:FaultyWorker")
    monkeypatch.setattr("worldreel.pipelines.curate.run.report", lambda *_: "report")
    quick.video(tmp_path / "videos/good.mp4", 0, frames=9)
    (tmp_path / "work").mkdir()
    monkeypatch.chdir(tmp_path / "work")
    terminal_output(*shlex.split(ANNOTATE), "--recipe=embedded", *TINY, "--set=cut.layout.crop=false")
    (*before, refused), remedies = REFUSALS[name]

    for line in before:
        terminal_output(*shlex.split(line))
    message = refusal(*shlex.split(refused))

    for remedy, lines in remedies.items():
        assert remedy in message
        with restored_afterwards():
            for line in lines:
                terminal_output(*shlex.split(line))
