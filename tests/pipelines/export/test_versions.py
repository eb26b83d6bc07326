"""A change to the files of a format must reach the folders that the last release has exported.

If a test here fails, raise the `version` of that format, or `shots.VERSION` if only joined shots differ. Both releases
run on this machine with the same libraries, so their bytes can be compared exactly.
"""

import pkgutil
import re
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest

from tests.support import shot
from tests.support.command import worldreel
from tests.support.commits import LAST_RELEASE, extract, has_commit
from tests.support.training import reimported
from worldreel.pipelines.export import formats

pytestmark = pytest.mark.slow

FORMATS = [
    f"--format={module.name.replace('_', '-')}"
    for module in pkgutil.iter_modules(formats.__path__)
    if hasattr(import_module(f"{formats.__name__}.{module.name}"), "FORMAT")
]
CASES = [*FORMATS, "--format=npz --no-motion", "--format=npz --shot", "--format=colmap --shot"]
NOTES = re.compile(rb'"notes": \[(\s*".*",?)*\s*\]')


def list_arguments(folder: Path, case: str) -> list[str]:
    return [str(folder / "out"), "--workers=1", *case.split()]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Writes a shot of two clips, of which the second has a gap in time, and exports it with the last release."""
    if not has_commit(LAST_RELEASE):
        pytest.skip(f"needs git and the commit {LAST_RELEASE}")
    folder = tmp_path_factory.mktemp("versions")

    clips = shot.clips(folder / "video.mp4", is_small=True)[:2]
    times = np.array([[0, 1, 2, 3, 4], [5, 6, 9, 10, 11]]) / 8
    clips = [
        replace(clip, source_map=replace(clip.source_map, seconds=tuple(seconds)))
        for clip, seconds in zip(clips, times.tolist())
    ]
    shot.store(clips, folder / "out")

    release = extract(LAST_RELEASE, folder / "release")
    exports = {str(CASES.index(case)): list_arguments(folder, case) for case in CASES}
    reimported.run("tests.support.exporting", str(release), exports, path=[release], folder=folder)
    assert (folder / "0").exists()
    return folder


def read_files(folder: Path) -> dict[str, bytes]:
    """Reads the exported files, without the folder's hidden record, and without `notes`, whose wording may change."""
    contents = {str(path.relative_to(folder)): path.read_bytes() for path in folder.rglob("*") if path.is_file()}
    return {name: NOTES.sub(b"", content) for name, content in contents.items() if not name.startswith(".")}


@pytest.mark.parametrize("case", CASES)
def test_an_export_of_the_last_release_gets_the_bytes_of_a_new_export(case: str, folder: Path, tmp_path: Path) -> None:
    existing = folder / str(CASES.index(case))
    for to in (existing, tmp_path):
        worldreel("export", *list_arguments(folder, case), "--to", to)

    updated, new = read_files(existing), read_files(tmp_path)
    assert new
    assert [name for name in sorted(updated | new) if updated.get(name) != new.get(name)] == []
    assert "Exported 0 clips" in worldreel("export", *list_arguments(folder, case), "--to", existing)
