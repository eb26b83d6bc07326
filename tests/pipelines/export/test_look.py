"""`worldreel look`: which clip it shows, and which files it writes."""

import re
import shutil
import sys
from pathlib import Path

import numpy as np
import pytest

from tests.support import scene, shot
from worldreel.curate import measure, select
from worldreel.curate.config import CurateRecipe
from worldreel.pipelines.export import look
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError


@pytest.fixture(scope="module")
def truth() -> AnnotatedClip:
    return scene.tiny("lateral")


@pytest.fixture(scope="module")
def run(truth: AnnotatedClip, tmp_path_factory: pytest.TempPathFactory) -> str:
    return shot.store_with_blind_copy(truth, tmp_path_factory.mktemp("run"))


def test_ply_point_cloud_has_the_bounding_box_of_the_world_pointmap(truth: AnnotatedClip) -> None:
    head, _, body = look.as_ply(truth).partition(b"end_header\n")
    count = int(re.search(rb"element vertex (\d+)", head).group(1))
    rows = np.frombuffer(body, [("p", "<f4", 3), ("color", "u1", 3)])
    assert len(rows) == count

    static = ~truth.motion.dynamic
    static[0] = True
    expected = truth.pointmap()[truth.depth.valid & static]
    np.testing.assert_allclose(rows["p"].min(0), expected.min(0), atol=1e-5)
    np.testing.assert_allclose(rows["p"].max(0), expected.max(0), atol=1e-5)


@pytest.mark.slow
def test_look_command_overwrites_its_own_page_and_ply_but_not_the_users_files(
    run: str, truth: AnnotatedClip, tmp_path: Path
) -> None:
    page = tmp_path / "index.html"
    points = tmp_path / "points.ply"
    for user_file in (page, points):
        user_file.write_text("mine")
        with pytest.raises(InputError, match=f"{user_file.name}: .*move it away"):
            look.look(run, "blind", str(tmp_path), ply=str(points))
        assert [(path, path.read_text()) for path in tmp_path.iterdir()] == [(user_file, "mine")]
        user_file.unlink()

    before = look.look(run, "blind", str(tmp_path)).read_bytes()
    shutil.rmtree(tmp_path / ".worldreel")  # as an earlier release left it
    points.write_bytes(look.as_ply(truth))
    assert look.look(run, truth.id, str(tmp_path), ply=str(points)).read_bytes() != before


def test_look_command_suggests_the_nearest_id_for_an_unknown_clip(run: str, tmp_path: Path) -> None:
    with pytest.raises(InputError, match="no clip blond; the nearest is blind"):
        look.look(run, "blond", str(tmp_path))


def test_rerun_export_says_which_package_to_install(
    truth: AnnotatedClip, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setitem(sys.modules, "rerun", None)
    with pytest.raises(InputError, match="pip install rerun-sdk"):
        look.write_rerun(truth, str(tmp_path / "clip.rrd"))


@pytest.mark.slow
def test_viewer_defaults_to_the_kept_clip_with_the_fewest_warnings(truth: AnnotatedClip, tmp_path: Path) -> None:
    folder = str(tmp_path)
    ids = ("one", "two")
    scores = measure.scores(truth)

    for flagged_id in ids:  # whichever comes first in the selection
        scored_clips = [truth.with_(id=name, scores=scores | {"letterbox": 0.2 * (name == flagged_id)}) for name in ids]
        rows = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in scored_clips]
        shards.write_shard(f"{folder}/{flagged_id}/shards", "a-000000", rows)
        assert select.curate(f"{folder}/{flagged_id}", CurateRecipe()).kept == 2
        assert look.find_clip(f"{folder}/{flagged_id}", None)[1].id != flagged_id


@pytest.mark.parametrize("other", ["v2/out", "v2/truth", "v1/out"])
def test_both_folders_are_shown_side_by_side_whatever_their_names(run: str, tmp_path: Path, other: str) -> None:
    for name in {"v1/out", other}:
        shutil.copytree(run, tmp_path / name)

    page = look.look(str(tmp_path / "v1/out"), "blind", str(tmp_path / "page"), beside=str(tmp_path / other))

    assert len(re.findall(r'"frames": \d', page.read_text())) == 2


def test_look_says_which_clip_it_shows_but_gives_a_pipe_only_the_path(
    run: str, truth: AnnotatedClip, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    page = look.look(run, None, str(tmp_path))

    printed = capsys.readouterr()
    assert printed.out == f"{page}\n"
    assert f"shows frames 0 to {truth.frames[-1]} of {truth.source} ({truth.id})" in printed.err
