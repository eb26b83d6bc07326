"""A law: a command that is killed, and then resumed on any workers, writes the bytes of one undisturbed process."""

import contextlib
import shutil
from pathlib import Path

import pytest

from tests.pipelines.engine.test_cluster import cluster  # noqa: F401
from tests.support import living, scene
from tests.support.command import worldreel
from tests.support.published import visible_files
from worldreel.shared import shards

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")]

COMMANDS = {
    "export out --to=to --format=realestate10k --size=stored": "to",
    "publish out to": "to",
    "tools score out": "out/shards",
}
"""Each command with the folder that it writes. The paths are relative, although Ray's workers run elsewhere."""


@pytest.fixture(scope="module")
def dataset(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Three shards, each with one clip that has no scores."""
    folder = tmp_path_factory.mktemp("dataset")
    for name in "abc":
        clip = scene.tiny("orbit", frames=5).with_(id=name, source=f"{name}.mp4", licence="CC0-1.0", scores={})
        item = (name, shards.encode(clip, shards.Store()), shards.index_row(clip))
        shards.write_shard(folder / "shards", name, [item])
    return folder


@pytest.mark.parametrize("line", COMMANDS)
@pytest.mark.parametrize("is_on_ray", [False, True])
def test_workers_and_kills_do_not_change_the_output(
    line: str, is_on_ray: bool, dataset: Path, tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    placement = ["--workers=1", "--address", request.getfixturevalue("cluster")[0]] if is_on_ray else ["--workers=2"]
    with contextlib.chdir(tmp_path):
        shutil.copytree(dataset, "out")
        changes: list[str] = []
        with living.before_each_change(changes.append):
            worldreel(*line.split(), "--workers=1")
        expected = visible_files(tmp_path / COMMANDS[line])

        for folder in tmp_path.iterdir():
            shutil.rmtree(folder)
        shutil.copytree(dataset, "out")
        with living.killed_after(len(changes) // (4 if is_on_ray else 3)) as kills:
            worldreel(*line.split(), "--workers=1", code=130)
        assert kills
        assert visible_files(tmp_path / COMMANDS[line]) != expected

        worldreel(*line.split(), *placement)

    assert visible_files(tmp_path / COMMANDS[line]) == expected
