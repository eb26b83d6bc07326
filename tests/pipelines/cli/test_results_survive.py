"""A property of every command that writes: repeating it loses no result, unless the user asks for a replacement.

Each command runs once. It is then repeated with one input moved away, or with one option added, changed or left out. It may
succeed or refuse. The commands and their options come from the Typer app. A new switch, number or choice is therefore tried
automatically, and a new command or text option fails a test here until it has an example.

The results are read with `tarfile` and `pyarrow`, and not through the records that worldreel keeps.
"""

import contextlib
import hashlib
import inspect
import io
import json
import shlex
import shutil
import sys
import tarfile
import typing
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatch
from pathlib import Path
from typing import Any
from unittest.mock import patch

import cv2
import numpy as np
import pytest
import typer
from pyarrow import parquet

from tests.support import living, scene, shot
from tests.support.command import KNOWN_FOCAL, ONE_STEP_EACH
from tests.support.networks.text_models import chat_server, save_embedder
from tests.support.tiers import slow_except
from tests.support.workers import quick
from worldreel.curate import measure
from worldreel.pipelines import cli
from worldreel.pipelines.annotate import pools
from worldreel.shared import shards


@dataclass(frozen=True)
class Case:
    """A command line. Lists of options and of file patterns are separated by spaces."""

    line: str
    inputs: str
    """The files that are moved away, one pattern at a time. Patterns that are joined by `+` go together."""
    values: Mapping[str, str] = field(default_factory=dict)
    """Another value for each option whose type does not suggest one."""
    replacing: str = ""
    """The options with which the user asks for a replacement."""
    reports: str = ""
    """Files that only describe other results. Running the command is the request to renew them."""
    first: str = ""
    """The command that makes the results, if `line` edits those of another command."""
    removes: str = ""
    """The video whose clips the command is asked to delete."""
    follows_inputs: bool = False
    """Whether the result describes whichever clips are present. It must then be whole again once the inputs are back."""


CUT = "--set=cut.frames=5 --set=cut.min_frames=5 --set=cut.fps=8 --set=cut.height=32 --set=cut.width=48"
ANNOTATE = f"annotate videos to --inline --recipe=embedded {CUT}"
TRAIN = shlex.join(ONE_STEP_EACH)
ANNOTATION = "videos/a.mp4 to/shards/*.parquet+videos/a.mp4 to/shards/*.tar+videos/a.mp4 to/manifest to/recipe.yaml to/.worldreel"
SHARDS = "out/shards/b.tar out/shards/b.parquet out/shards/b.parquet+out/selection.*"
DATASET = f"shot.mp4 out/selection.* {SHARDS}"
GENERATE_VALUES = {
    "--image": "other.png",
    "--prompt": "rain",
    "--negative-prompt": "fog",
    "--then": "snow",
    "--camera": "right.npz",
    "--list": "other.csv",
    "--frames": "5",
    "--overlap": "5",
}
CASES = {
    "annotate": Case(ANNOTATE, ANNOTATION, {"--set": "cut.height=40", "--retry": "failed", "--limit": "1"}),
    "remove": Case("remove to videos/a.mp4", ANNOTATION, {"--list": "a.txt"}, first=ANNOTATE, removes="a.mp4"),
    "caption": Case("tools caption to --inline SERVER", ANNOTATION, {"--set": "caption.model=x"}, "--redo"),
    "embed": Case(
        "tools embed out --inline --set=embedding.model=siglip", f"siglip {SHARDS}", {"--set": "embedding.model=x"}
    ),
    "score": Case("tools score out", DATASET),
    "curate": Case(
        "curate out",
        f"shot.mp4 {SHARDS}",
        {"--set": "keep=pass", "--explain": "clip0", "--reviews": "absent.json", "--materialize": "copy"},
        reports="out/report/* out/selection.yaml",
        follows_inputs=True,
    ),
    "export": Case("export out --to=to --format=npz --workers=1", DATASET, {"--size": "64x48"}),
    "export shots": Case("export out --to=to --format=realestate10k --shot --workers=1", DATASET, {"--size": "stored"}),
    "export one clip": Case("export out clip2 --to=to --size=source", DATASET, {"--size": "64x48"}),
    "publish": Case("publish out to", DATASET, replacing="--kept --commercial --codec", reports="to/README.md"),
    "publish a model": Case(
        "publish run to", "out run/model run/checkpoints run/model/vae", replacing="--step", reports="to/training.json"
    ),
    "look": Case(
        "look out clip0 --to=to",
        "shot.mp4",
        {"--beside": "out", "--ply": "a.ply", "--rerun": "a.rrd"},
        reports="to/*.html",
    ),
    "train": Case(
        f"train out to {TRAIN}", f"{DATASET} to/checkpoints to/recipe.yaml", {"--set": "seed=1"}, "--back-to"
    ),
    "cache text": Case("tools cache-text out to --recipe=tiny", DATASET, {"--set": "seed=1"}),
    "generate": Case(
        "generate run to --list=list.csv --camera=left.npz --steps=1 --guidance=1",
        "first.png left.npz run/model to/.worldreel",
        GENERATE_VALUES,
    ),
    "audit": Case(
        "evaluate audit out to --repair=repaired --workers=1", DATASET, {"--repair": "other"}, reports="to/*"
    ),
    "labels": Case(
        "evaluate labels out out --json=to.json",
        "out/shards",
        {"--protocol": "davis", "--set": "depth.fit=none", "--plot": "plot.png"},
        reports="to.json",
    ),
    "calibrate": Case(
        "evaluate calibrate out --truth=out --to=to.md",
        "out/shards",
        {
            "--set": "keep=pass",
            **dict.fromkeys(("--truth", "--reviews", "--filmed", "--static", "--held-out"), "absent"),
        },
        reports="to.md",
    ),
    "model": Case(
        f"evaluate model to --json=to.json {KNOWN_FOCAL}",
        "to/videos",
        {
            "--set": "cut.fps=4",
            **dict.fromkeys(
                ["--subject", "--background", "--image-background", "--interpolator", "--real", "--images"], "absent"
            ),
        },
        first="generate run to --image=first.png --steps=1 --guidance=1",
    ),
    "rooms": Case(
        "evaluate rooms to --run=run --count=4", "run/model", {"--count": "5", "--run": "absent"}, reports="to/*"
    ),
    "ablate": Case(
        f"evaluate ablate out to --recipe=tiny --arms=full --clips=1 --steps=1 {TRAIN}",
        SHARDS,
        {"--set": "batch=2", "--arms": "without_joint", "--seeds": "1", "--annotators": "absent.yaml"},
        reports="to/ablation.*",
    ),
    "sweep": Case(
        "evaluate sweep out to --set=strictness=[null] --set=held_out=out --set=train.phases.0.steps=1 --set=train.batch=1",
        SHARDS,
        {"--set": "seeds=[1]"},
    ),
}
LONG = ("model", "rooms", "ablate", "sweep")
"""The cases that only `make test-all` runs."""
COMMON_VALUES = {
    "--recipe": "empty.yaml",
    "--to": "elsewhere",
    "--json": "other.json",
    "--fid": "absent",
    "--fvd": "absent",
}
PLACEMENT = {"--address", "--ranks", "--workers", "--at-once", "--inline"}
"""Options that only choose the processes which do the work. The engine's tests show that results do not depend on them."""
COSTLY_DEFAULTS = {"--set", "--recipe", "--run", "--count", "--arms", "--truth"}
"""Options that are changed but never left out, because their defaults download weights or take minutes."""
WITHOUT_RESULTS = {
    *("status", "clips", "config", "evaluate latents", "tools datasets", "tools check-cluster"),
    *("tools weights list", "tools weights fetch", "tools weights check"),
}
BOOKKEEPING = "*/.worldreel/* */journal* */progress.json */metrics.prom */manifest/* */events.jsonl */loss.png"


def find_commands(group: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    for name, command in group.commands.items():
        if hasattr(command, "commands") and not command.hidden:
            yield from find_commands(command, f"{path}{name} ")
        elif not command.hidden:  # a hidden command is a former name
            yield path + name, command


COMMANDS = dict(find_commands(typer.main.get_command(cli.app)))


def command_of(case: Case) -> str:
    return next(name for name in COMMANDS if case.line.startswith(f"{name} "))


def vary_options(case: Case) -> Iterator[list[str]]:
    """Yields the command line once for each way to add, change or leave out one option."""
    command = COMMANDS[command_of(case)]
    types = typing.get_type_hints(inspect.unwrap(command.callback))
    words = shlex.split(case.line)
    values = COMMON_VALUES | dict(case.values)
    for option in command.params:
        name = option.opts[0]
        if not name.startswith("--") or name in PLACEMENT or name in case.replacing.split():
            continue
        without = [word for word in words if word.partition("=")[0] != name]
        if without != words and name not in COSTLY_DEFAULTS:
            yield without
        kinds = (types[option.name], *typing.get_args(types[option.name]))
        choices = [
            value for kind in kinds if typing.get_origin(kind) is typing.Literal for value in typing.get_args(kind)
        ]
        if bool in kinds:
            added = [name, *option.secondary_opts]
        elif name in values:
            added = [f"{name}={values[name]}"]
        else:
            assert choices or int in kinds or float in kinds, f"give `{command_of(case)} {name}` a value in CASES"
            added = [f"{name}={value}" for value in choices or [2]]
        yield from ([*words, word] for word in added if word not in words)


def read_results(case: Case) -> set[tuple[str, ...]]:
    """Everything of value below the working directory, in pieces that do not depend on how clips are packed into shards."""
    ignored = f"{BOOKKEEPING} {case.reports}".split()
    results = set()
    for path in filter(Path.is_file, Path().rglob("*")):
        if any(fnmatch(str(path), pattern) for pattern in ignored):
            continue
        if path.suffix == ".tar":
            pieces = read_members(path, case.removes)
        elif path.suffix == ".parquet":
            pieces = read_cells(path, case.removes)
        elif path.name in ("annotations.json", "metadata.json"):
            pieces = ((path.name, json.dumps(entry)) for entry in json.loads(path.read_text()))
        else:
            pieces = [(path.name, hashlib.sha1(path.read_bytes()).hexdigest())]
        results.update((str(path.parent), *piece) for piece in pieces)
    return results


def read_members(path: Path, removed: str) -> Iterator[tuple[str, str]]:
    with tarfile.open(path) as tar:
        members = {member.name: tar.extractfile(member).read() for member in tar}
    for name, content in members.items():
        if not removed or removed.encode() not in members[f"{name.partition('.')[0]}.json"]:
            yield name, hashlib.sha1(content).hexdigest()


def read_cells(path: Path, removed: str) -> Iterator[tuple[str, str, str]]:
    for row in parquet.ParquetFile(path).read().to_pylist():
        if not removed or not row.get("source", "").endswith(removed):
            columns = ("clip_id", "caption", "embedding", "split", "licence", "annotator_licences")
            yield from ((row.get("clip_id", ""), name, str(row[name])) for name in columns if row.get(name))


def run(words: list[str]) -> tuple[int, str]:
    """The exit status and the output of a command."""
    with (
        patch.object(sys, "argv", ["worldreel", *words]),
        contextlib.redirect_stdout(printed := io.StringIO()),
        contextlib.redirect_stderr(printed),
    ):
        return cli.run(), printed.getvalue()


def succeed(line: str) -> None:
    status, printed = run(shlex.split(line))
    assert status == 0, printed


def write_inputs() -> None:
    """Videos, images, camera paths, and the curated dataset `out`, in which one shot spans two shards."""
    living.put(Path("videos").absolute(), a=0, b=1)
    first, second, third = shot.clips(Path("shot.mp4").absolute())
    others = {
        split: scene.tiny(kind).with_(id=split, source=f"{split}.mp4", caption="a room")
        for split, kind in (("train", "orbit"), ("test", "lateral"))
    }
    for name, clips in (("a", [*others.values(), first, second]), ("b", [third])):
        scored = [clip.with_(scores=measure.scores(clip), licence="own") for clip in clips]
        items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in scored]
        shards.write_shard("out/shards", name, items)
    living.correct_index(Path("out"), "a", {split: {"split": split} for split in others})
    living.correct_index(Path("out"), "b", {third.id: {"caption": "only the index has this caption"}})
    succeed("curate out --set=min_frames=5 --set=duplicates=null --set=report.previews=0")
    for name, clip in (("first", first), ("other", third)):
        cv2.imwrite(f"{name}.png", clip.rgb[0])
    for name, x in (("left", -0.1), ("right", 0.1)):
        poses = np.stack([np.eye(4)] * 2)
        poses[1, 0, 3] = x
        np.savez(name, poses=poses, intrinsics=[90.0, 90, 48, 32])
    Path("list.csv").write_text("name,image,prompt\nroom,first.png,a room\n")
    Path("other.csv").write_text("name,image,prompt\nhall,other.png,a hall\n")
    Path("a.txt").write_text("videos/a.mp4\n")
    Path("empty.yaml").write_text("{}\n")


def restore(saved: Path) -> None:
    """Resets the working directory. It keeps its path, because results name their inputs by absolute paths."""
    for path in Path().iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    shutil.copytree(saved, ".", symlinks=True, dirs_exist_ok=True)


@contextlib.contextmanager
def moved_away(patterns: str, away: Path) -> Iterator[None]:
    """Afterwards, each file comes back unless the command has written a new one in its place."""
    paths = [path for pattern in patterns.split("+") for path in Path().glob(pattern)]
    assert paths, patterns
    away.mkdir()
    for number, path in enumerate(paths):
        path.rename(away / str(number))
    yield
    for number, path in enumerate(paths):
        path.parent.mkdir(parents=True, exist_ok=True)
        if not path.exists() or (path.is_dir() and not any(path.iterdir())):
            (away / str(number)).rename(path)
    shutil.rmtree(away)


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """`work` is the working directory of all cases, and `inputs` is its first state."""
    root = tmp_path_factory.mktemp("survive")
    (root / "work").mkdir()
    with contextlib.chdir(root / "work"):
        write_inputs()
    shutil.copytree(root / "work", root / "inputs")
    return root


@pytest.fixture
def case(
    request: pytest.FixtureRequest, root: Path, monkeypatch: pytest.MonkeyPatch, without_plots: None
) -> Iterator[Case]:
    """A case whose command has run once in the working directory."""
    case = CASES[request.param]
    monkeypatch.setattr(pools, "_WORKER", f"{quick.__name__}:QuickWorker")
    monkeypatch.chdir(root / "work")
    restore(root / "inputs")
    if "run " in f"{case.first} {case.line}":
        succeed(f"train out run {TRAIN} --set=model.conditions.camera={{}} --set=model.sampling_steps=2")
    if "siglip" in case.line:
        save_embedder(Path("siglip"))
    with contextlib.ExitStack() as stack:
        if "SERVER" in case.line:
            options = stack.enter_context(chat_server()).options
            case = replace(case, line=case.line.replace("SERVER", shlex.join(f"--set={each}" for each in options)))
            succeed(ANNOTATE)
        succeed(case.first or case.line)
        yield case


def test_every_command_and_option_has_a_case() -> None:
    """The demo only calls other commands, so it needs no case as long as it has no option that changes a result."""
    assert COMMANDS.keys() - WITHOUT_RESULTS - {"demo"} == set(map(command_of, CASES.values()))
    assert {option.name for option in COMMANDS["demo"].params} <= {"folder", "verbose"}
    for case in CASES.values():
        list(vary_options(case))


@pytest.mark.parametrize(
    "case",
    [
        *slow_except([name for name in CASES if name not in LONG], "remove"),
        *(pytest.param(name, marks=pytest.mark.release) for name in LONG),
    ],
    indirect=True,
)
def test_a_repeated_command_loses_no_result(case: Case, tmp_path: Path) -> None:
    if command_of(case) == "export":  # an update of worldreel can outdate all exports, without any change of the inputs
        outdate_exports()
    saved = shutil.copytree(".", tmp_path / "saved", symlinks=True)
    before = read_results(case)
    trials = [(words, "") for words in vary_options(case)]
    trials += [(shlex.split(case.line), patterns) for patterns in case.inputs.split()]
    losses = []
    for words, patterns in trials:
        with moved_away(patterns, tmp_path / "away") if patterns else contextlib.nullcontext():
            status, printed = run(words)
        assert status in (0, 1) or "invalid value: " in printed, printed  # the latter: options that exclude each other
        if patterns and case.follows_inputs:
            succeed(case.line)
        if lost := sorted({"/".join(result[:-1]) for result in before - read_results(case)}):
            change = f"without {patterns}" if patterns else set(words) ^ set(shlex.split(case.line))
            losses.append(f"{change}: lost {len(lost)}, such as {lost[:4]}")
        restore(saved)
    assert not losses, "\n".join(losses)


def outdate_exports() -> None:
    for path in Path("to/.worldreel/export").glob("record.json"):
        path.write_text(path.read_text().replace('"fingerprint": "', '"fingerprint": "earlier'))
