"""No command changes a file that it did not write, whichever folder it is pointed at.

The tables here say which command owns a folder, independently of worldreel's own records.
"""

import contextlib
import io
import re
import shlex
import shutil
import sys
import tarfile
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatch
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import typer

from tests.support.command import KNOWN_FOCAL, ONE_STEP_EACH, SMALL
from tests.support.networks.text_models import chat_server, save_embedder
from worldreel.pipelines import cli
from worldreel.shared import output, shards
from worldreel.shared.output import kinds

pytestmark = pytest.mark.usefixtures("without_plots", "with_cached_work")

ROOT = Path(__file__).parents[3]
TRAIN = shlex.join(ONE_STEP_EACH)
ONE_CLIP = shlex.join((*SMALL, KNOWN_FOCAL, "--set=cut.max_clips_per_shot=1"))


@dataclass(frozen=True)
class Writer:
    """A command line that writes an output folder, for which the word TO is the placeholder."""

    command: str
    reads: str | None = "out"
    """The folder that it reads."""
    slow_as: kinds.Kind | None = None
    """For a command that takes minutes: its kind. It is only tried where it must be refused; its own tests do the
    rest."""


WRITERS = {
    "annotation": Writer(f"annotate videos TO --inline --limit 1 {ONE_CLIP}", reads=None),
    "training": Writer(f"train out TO {TRAIN}"),
    "generation": Writer("generate run TO --image first.png --steps 1 --guidance 1", reads="run"),
    "publication": Writer("publish out TO"),
    "model": Writer("publish run TO", reads="run"),
    "export": Writer("export out --format realestate10k --workers 1 --to TO"),
    "clip export": Writer("export out CLIP --format colmap --to TO"),
    "page": Writer("look out CLIP --to TO"),
    "audit": Writer("evaluate audit out TO --sample 1 --workers 1"),
    "repair": Writer("evaluate audit out findings --sample 1 --workers 1 --repair TO"),
    "text cache": Writer("tools cache-text out TO --recipe tiny"),
    "room scores": Writer("evaluate rooms TO --count 1", reads=None, slow_as=kinds.ROOM_SCORES),
    "ablation": Writer(f"evaluate ablate out TO --recipe tiny {TRAIN}", slow_as=kinds.ABLATION),
    "sweep": Writer("evaluate sweep out TO", slow_as=kinds.SWEEP),
    "demo": Writer("demo TO", reads=None, slow_as=kinds.DEMO),
}
"""By the name of the folder that each one fills."""
RELEASED = {"out": "annotation", "run": "training", "generated": "generation"}
"""The folders of a release, which have no record, and whose they are."""
WITH_CLIPS = ("annotation", "generation", "publication", "repair")
EDITORS = {
    "curate TO --set keep=flag --set report.previews=1": (WITH_CLIPS, "selection.* report/*"),
    "tools score TO": (WITH_CLIPS, "shards/*.parquet"),
    "tools embed TO --inline --set embedding.model=siglip": (WITH_CLIPS, "shards/*.parquet embedding.yaml"),
    "tools caption TO --inline SERVER": (WITH_CLIPS, "shards/*.parquet"),
    "remove TO videos/good.mp4": (("annotation",), "*"),
}
"""Commands that change a folder which another one has filled: the folders that they accept, and the files that they may
change."""
FILE_WRITERS = (
    "evaluate labels out out --json TO",
    "evaluate model generation --json TO",
    "evaluate calibrate out --to TO",
    "look out CLIP --to other --ply TO",
    "look out CLIP --to other --rerun TO",
)
READERS = ("status TO", "clips TO", "curate TO --dry-run")
WITHOUT_FOLDER = (
    *("config", "evaluate latents", "tools datasets", "tools check-cluster"),
    *("tools weights list", "tools weights fetch", "tools weights check"),
)
USER_FILES = (".git/HEAD", "notes.txt", "mine/photo.png", "shards/notes.txt", "report/mine.html", "videos/holiday.mp4")


class Workspace:
    """A test directory with the inputs and an output folder of every command, in which commands can be run."""

    def __init__(self, root: Path, server: str) -> None:
        self.root = root
        self._server = server
        self._clip = next(shards.read_clips(root / "out", ())).id

    def run(self, command: str, to: Path | str) -> tuple[bool, str]:
        """Runs a command with `to` in place of the word TO, and returns whether it succeeded and what it printed."""
        line = command.replace("CLIP", self._clip).replace("SERVER", self._server)
        words = [str(to) if word == "TO" else word for word in shlex.split(line)]
        with (
            contextlib.chdir(self.root),
            patch.object(sys, "argv", ["worldreel", *words]),
            contextlib.redirect_stdout(printed := io.StringIO()),
            contextlib.redirect_stderr(printed),
        ):
            return cli.run() == 0, printed.getvalue()

    def refuses(self, command: str, to: Path, watched: Path | None = None) -> str:
        """Asserts that a command fails on the target `to` and changes no file. Returns the error, which names `to`.

        `watched` is the folder that must not change, if that is not `to` itself.
        """
        before = snapshot_files(watched or to)
        has_succeeded, printed = self.run(command, to)
        assert not has_succeeded, (to.name, printed)
        assert snapshot_files(watched or to) == before, (to.name, printed)
        sentence = printed.splitlines()[-1]
        assert sentence.startswith("worldreel: ")
        assert to.name in sentence
        return sentence

    def folders(self) -> Iterator[tuple[Path, str]]:
        """A folder of every kind, with the name of its writer."""
        yield from ((self.root / name, name) for name in WRITERS)
        yield from ((self.root / "2dfab80" / name, owner) for name, owner in RELEASED.items())


def snapshot_files(folder: Path) -> dict[str, tuple[int, int, int]]:
    """Returns the inode, size and modification time of each file, which reveal a rewrite even with the same bytes.

    Bookkeeping files are left out: the folder's record and lock, and the journal, which lists the copies that were made
    of a dataset.
    """
    stats = {str(path.relative_to(folder)): path.lstat() for path in folder.rglob("*") if not path.is_dir()}
    kept = {name: stat for name, stat in stats.items() if ".worldreel/" not in name and name != "journal.jsonl"}
    return {name: (stat.st_ino, stat.st_size, stat.st_mtime_ns) for name, stat in kept.items()}


def put_user_files(folder: Path, names: tuple[str, ...] = USER_FILES) -> dict[str, tuple[int, int, int]]:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("This is mine.\n")
    return {name: stat for name, stat in snapshot_files(folder).items() if name in names}


@pytest.fixture(scope="module")
def world(annotated: Path, trained: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Workspace]:
    """Runs every writing command into a folder that already holds user files, and checks that these stay unchanged."""
    root = tmp_path_factory.mktemp("world")
    for name, folder in (("out", trained / "data"), ("run", trained / "run")):
        shutil.copytree(folder, root / name)
    (root / "videos").mkdir()
    shutil.copy(annotated / "videos" / "good.mp4", root / "videos")
    shutil.copy(ROOT / "tests" / "released" / "first.png", root)
    with tarfile.open(ROOT / "tests" / "released" / "2dfab80.tar.xz") as tar:
        tar.extractall(root, filter="data")
    save_embedder(root / "siglip")

    with chat_server() as server, patch("worldreel.train.run.monitoring.log.Log.draw"):
        world = Workspace(root, shlex.join(f"--set={option}" for option in server.options))
        inputs = {name: snapshot_files(root / name) for name in ("out", "run", "videos")}
        for name, writer in WRITERS.items():
            user_files = put_user_files(root / name)
            if writer.slow_as is None:
                has_succeeded, printed = world.run(writer.command, name)
                assert has_succeeded, printed
            else:
                with output.write(root / name, writer.slow_as) as target:
                    target.put("result", "", {"result.txt": b"result"})
            assert user_files.items() < snapshot_files(root / name).items(), name
            assert {name: snapshot_files(root / name) for name in inputs} == inputs, name
        yield world


def test_every_cli_command_is_covered_by_the_overwrite_tests() -> None:
    def walk(command: Any, path: tuple[str, ...]) -> Iterator[str]:
        if not hasattr(command, "commands"):
            yield " ".join(path)
        for name, subcommand in getattr(command, "commands", {}).items():
            yield from walk(subcommand, (*path, name))

    lines = [*(writer.command for writer in WRITERS.values()), *EDITORS, *FILE_WRITERS, *READERS, *WITHOUT_FOLDER]
    commands = set(walk(typer.main.get_command(cli.app), ()))
    assert len(commands) > 20
    assert not [command for command in commands if not any(f"{line} ".startswith(f"{command} ") for line in lines)]


@pytest.mark.parametrize("name", WRITERS)
def test_command_refuses_to_write_into_its_input_or_into_the_output_of_another_command(
    world: Workspace, name: str
) -> None:
    writer = WRITERS[name]
    for folder, owner in world.folders():
        if owner != name:
            world.refuses(writer.command, folder)
    if writer.reads is not None:
        world.refuses(writer.command, world.root / writer.reads)
    world.refuses(writer.command, world.root / "out" / "shards", watched=world.root / "out")


@pytest.mark.parametrize("name", [name for name, writer in WRITERS.items() if writer.slow_as is None])
def test_repeated_command_keeps_user_files_in_its_output_folder(world: Workspace, name: str, tmp_path: Path) -> None:
    folder = shutil.copytree(world.root / name, tmp_path / "copy", symlinks=True)
    user_files = put_user_files(folder, ("later.txt", "shards/later.txt", "frames/later.png", *USER_FILES))
    has_succeeded, printed = world.run(WRITERS[name].command, folder)
    assert has_succeeded, printed
    assert user_files.items() < snapshot_files(folder).items()


@pytest.mark.parametrize("count", [1, pytest.param(99, marks=pytest.mark.release)])
@pytest.mark.parametrize("name", [name for name, writer in WRITERS.items() if writer.slow_as is None])
def test_command_refuses_to_overwrite_a_user_file_that_has_the_name_of_an_output(
    world: Workspace, name: str, count: int, tmp_path: Path
) -> None:
    """Names with a hash, such as those of shards, are not tried, because only worldreel creates them."""
    written = sorted(
        snapshot_files(world.root / name).keys() - set(USER_FILES), key=lambda path: (path.count("/"), path)
    )
    by_folder = {path.partition("/")[0]: path for path in written if not re.search("^shards/|[0-9a-f]{16}", path)}
    for number, path in enumerate([*by_folder.values()][:count]):
        put_user_files(folder := tmp_path / f"folder{number}", (path,))
        assert path.partition("/")[0] in world.refuses(WRITERS[name].command, folder)


@pytest.mark.parametrize("command", EDITORS)
def test_in_place_command_changes_only_its_own_files_and_rejects_unsuitable_folders(
    world: Workspace, command: str, tmp_path: Path
) -> None:
    owners, patterns = EDITORS[command]
    put_user_files(tmp_path / "plain")
    for folder, owner in (*world.folders(), (tmp_path / "plain", "user")):
        if owner not in owners:
            world.refuses(command, folder)
            continue

        copy = shutil.copytree(folder, tmp_path / "copies" / folder.name)
        user_files = put_user_files(copy)
        before = snapshot_files(copy)
        _, printed = world.run(command, copy)  # it may find nothing to keep or to remove

        assert "Traceback" not in printed
        changed = {name for name, _ in before.items() ^ snapshot_files(copy).items()}
        assert not changed & user_files.keys(), owner
        assert not [name for name in changed if not any(fnmatch(name, pattern) for pattern in patterns.split())], owner


@pytest.mark.parametrize("command", FILE_WRITERS)
def test_output_file_option_refuses_to_overwrite_an_unrelated_file(
    world: Workspace, command: str, tmp_path: Path
) -> None:
    put_user_files(tmp_path, ("mine",))
    world.refuses(command, tmp_path / "mine", watched=tmp_path)
    world.refuses(command, world.root / "out" / "selection.parquet", watched=world.root / "out")


@pytest.mark.parametrize(("writer", "name"), [("annotation", "recipe.yaml"), ("page", "selection.yaml")])
def test_malformed_saved_yaml_gives_an_error_that_names_the_file(
    world: Workspace, writer: str, name: str, tmp_path: Path
) -> None:
    out = shutil.copytree(world.root / "out", tmp_path / "out")
    (out / name).write_text("cut: {frames: 9")
    command = WRITERS[writer].command.replace(" out ", f" {out} ")

    has_succeeded, printed = world.run(command, out if writer == "annotation" else tmp_path / "page")

    assert not has_succeeded
    assert f"worldreel: {out / name}: " in printed


@pytest.mark.parametrize("command", READERS)
def test_read_only_commands_change_no_files(world: Workspace, command: str) -> None:
    for folder, _ in world.folders():
        before = snapshot_files(folder)
        names = {*folder.rglob("*")}
        assert "Traceback" not in world.run(command, folder)[1]
        # Only the loss plot may change, because `status` redraws it.
        assert {name for name, _ in before.items() ^ snapshot_files(folder).items()} <= {"loss.png"}
        assert {path.name for path in names ^ {*folder.rglob("*")}} <= {"loss.png"}
