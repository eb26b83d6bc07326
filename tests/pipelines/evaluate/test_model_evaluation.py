"""`worldreel evaluate model` on true clips, with networks of the caller's from files."""

import json
from dataclasses import replace

import pytest
import torch
from torch import Tensor, nn

from pipelines import recipes
from pipelines.evaluate.model import run
from pipelines.evaluate.model.run import Networks
from shared import shards
from shared.errors import InputError
from shared.shards import codecs
from tests.support import scene, videos

JUDGE = recipes.annotate_recipe("embedded", ["cameras.horizontal_fov_deg=56"])
"""Given the focal length, cameras take a third of the time."""


class _Colors(nn.Module):
    def forward(self, x: Tensor) -> Tensor:
        return x.float().flatten(2).mean(-1).flatten(1)[:, :3]


def store(folder, **size) -> str:
    for kind in ("orbit", "many_moving"):
        clip = replace(scene.clip(kind, **size), id=kind)
        shards.write_shard(str(folder), kind, [(kind, shards.encode(clip, shards.Store()), shards.index_row(clip))])
    return str(folder)


@pytest.fixture
def network(tmp_path) -> str:
    path = str(tmp_path / "colors.pt")
    with pytest.warns(DeprecationWarning, match="deprecated"):
        torch.jit.save(torch.jit.script(_Colors()), path)
    return path


def test_every_column_of_the_papers_tables(network, tmp_path, capsys):
    made = store(tmp_path / "made", frames=9, height=96, width=128, focal=120.0)
    options = Networks(
        subject=network, background=network, image_background=network, fid=network, fvd=network, real=made
    )
    found = run.evaluate_model([made], JUDGE, str(tmp_path / "x.json"), options=options)
    total = found[made]["total"]
    assert {"dynamic", "object dynamic", "i2v-s", "i2v-b", "s.c.", "b.c.", "FVD", "FID"} <= set(total)
    assert abs(total["FVD"]) < 1e-6  # made and real are the same clips
    assert abs(total["FID"]) < 1e-6
    assert set(run.GEOMETRY) <= set(total)
    assert 0.2 < total["delta_1.25"] <= 1  # nine small frames tell the annotator little
    assert not any(total[name] for name in run.SIGNATURES)
    printed = capsys.readouterr().out
    assert "| method | dynamic | object dynamic | m.s. | i2v-s | i2v-b | s.c. | b.c. | FVD | FID |" in printed
    assert "| method | log_rmse | delta_1.25 | ate | rte | rre_deg | length | rotation_deg |" in printed
    assert "FVD: 2 real clips, covariance with N - 1, weights " in printed
    assert "no m.s.: AMT-S is not on this machine; `worldreel weights fetch --recipe evaluate` downloads it" in printed
    assert "reference: flow_ba cameras" in printed
    assert json.loads((tmp_path / "x.json").read_text())[made]["total"] == total


def test_videos_of_any_model_beside_ours(network, tmp_path, capsys, monkeypatch):
    """Without labels of their own they have no geometry; killed after the first clip, the run goes on with the second."""
    made, videos = store(tmp_path / "made", frames=5, height=48, width=64, focal=60.0), tmp_path / "theirs"
    videos.mkdir()
    for clip in shards.read_clips(made):
        (videos / f"{clip.id}.mp4").write_bytes(codecs.encode_rgb(clip.rgb, clip.fps, crf=10))
    result = str(tmp_path / "x.json")
    places, judge, calls = [str(videos), made], run.measure_clip, []

    def counted(*clips, **seeing):
        calls.append(clips[0].id)
        if len(calls) == 2:
            raise KeyboardInterrupt
        return judge(*clips, **seeing)

    monkeypatch.setattr(run, "measure_clip", counted)
    with pytest.raises(KeyboardInterrupt):
        run.evaluate_model(places, JUDGE, result, options=Networks(subject=network))
    found = run.evaluate_model(places, JUDGE, result, options=Networks(subject=network))
    assert len(calls) == 5  # four clips, one of them twice
    theirs, ours = (found[place]["total"] for place in places)
    assert theirs["s.c."] == pytest.approx(ours["s.c."], abs=0.01)
    assert "log_rmse" not in theirs
    printed = capsys.readouterr().out
    assert "| theirs |" in printed
    assert "| made |" in printed
    assert "no geometry: the geometry metrics need depth and cameras" in printed


def test_distances_ask_for_real_clips(network):
    with pytest.raises(InputError, match="--real"):
        Networks(fid=network)


def test_nothing_to_judge_is_refused(tmp_path):
    (tmp_path / "shards").mkdir()
    with pytest.raises(InputError, match=r"no clip|no shard"):
        run.evaluate_model([str(tmp_path)], JUDGE)


def test_a_video_of_two_sizes_is_refused_by_its_name(tmp_path):
    parts = ([videos.pattern(n, *size) for n in range(4)] for size in ((48, 64), (96, 128)))
    path = videos.write_sizes(tmp_path / "call.webm", parts)
    with pytest.raises(
        InputError, match=rf"^{path}: holds 8 frames of 64 x 48 and 128 x 96, expected at least 2 of one"
    ):
        run.evaluate_model([str(tmp_path)], JUDGE)
