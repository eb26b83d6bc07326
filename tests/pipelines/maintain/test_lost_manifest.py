"""A dataset whose manifest has lost videos is refused, because new videos would be taken for finished ones."""

import shutil
from pathlib import Path

import pytest

from tests.support import living
from tests.support.command import refusal, worldreel
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.shared.errors import InputError

DAMAGES = {
    "lost": Path.unlink,
    "emptied": lambda path: path.write_text(""),
    "cut within a line": lambda path: path.write_text(path.read_text()[:-20]),
    "cut after a line": lambda path: path.write_text("".join(path.read_text().splitlines(True)[:-1])),
}


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Holds a dataset with `a` in its first manifest file and `b` and `c` in its second. The video `d` is new."""
    root = tmp_path_factory.mktemp("manifest")
    for seeds in ({"a": 0}, {"b": 1, "c": 2}):
        living.put(root / "in", **seeds)
        run_annotate(root / "in", root / "out", quick.recipe(clips_per_shard=2))  # a tar for each video
    living.put(root / "in", d=3)
    return root


@pytest.mark.parametrize("damage", DAMAGES)
def test_annotate_and_remove_refuse_a_damaged_last_manifest_file(root: Path, tmp_path: Path, damage: str) -> None:
    out = shutil.copytree(root / "out", tmp_path / "out")
    DAMAGES[damage](max(out.glob("manifest/*")))

    assert "restore" in refusal("remove", out, root / "in" / "c.mp4")
    with pytest.raises(InputError, match=r"manifest.*restore"):
        run_annotate(root / "in", out)


def test_manifest_file_that_removals_have_emptied_is_accepted(root: Path, tmp_path: Path) -> None:
    out = shutil.copytree(root / "out", tmp_path / "out")
    for name in "bc":
        worldreel("remove", out, root / "in" / f"{name}.mp4")

    run_annotate(root / "in", out)

    assert {name for name, _ in living.clips(out)} == {"a", "d"}
