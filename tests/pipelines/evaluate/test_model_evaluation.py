"""`worldreel evaluate model` on true clips, with networks of the caller's from files."""

import json
from dataclasses import replace

import numpy as np
import pytest

from tests.support import scene, videos
from tests.support.networks import scripted
from tests.support.training import corpus
from worldreel.pipelines import recipes
from worldreel.pipelines.evaluate.model import baselines, decoder, inputs, report, run
from worldreel.pipelines.evaluate.model.judge import Judge, MetricNetworkPaths
from worldreel.pipelines.evaluate.model.measures import SIGNATURES
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs
from worldreel.train.config import Size
from worldreel.train.data.stream import Stream

JUDGE = recipes.annotate_recipe("embedded", ["cameras.horizontal_fov_deg=56"])
"""Given the focal length, cameras take a third of the time."""


def store(folder, **size) -> str:
    for kind in ("orbit", "many_moving"):
        clip = replace(scene.clip(kind, **size), id=kind)
        clip = clip.with_(input_image=clip.rgb[0])
        shards.write_shard(str(folder), kind, [(kind, shards.encode(clip, shards.Store()), shards.index_row(clip))])
    return str(folder)


@pytest.fixture
def network(tmp_path) -> str:
    return scripted.mean_color(tmp_path / "colors.pt")


def _write_videos(folder, names, frames: int = 5) -> str:
    clip = scene.clip("orbit", frames=frames, height=48, width=64, focal=60.0)
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(codecs.encode_rgb(clip.rgb, clip.fps, crf=10))
    return str(folder)


@pytest.mark.slow
def test_evaluate_model_computes_prints_and_saves_the_quality_and_geometry_metrics(network, tmp_path, capsys):
    generated = store(tmp_path / "made", frames=9, height=96, width=128, focal=120.0)
    options = MetricNetworkPaths(
        subject=network, background=network, image_background=network, fid=network, fvd=network
    )

    results = run.evaluate_model([generated], JUDGE, str(tmp_path / "x.json"), options=options, real=generated)

    total = results[generated]["total"]
    assert {"dynamic", "object dynamic", "i2v-s", "i2v-b", "s.c.", "b.c.", "FVD", "FID"} <= set(total)
    assert abs(total["FVD"]) < 1e-6  # the generated and the real clips are the same
    assert abs(total["FID"]) < 1e-6
    assert set(report.GEOMETRY) <= set(total)
    assert 20 < total["delta_1.25"] <= 100  # nine small frames tell the annotator little
    assert not any(total[name] for name in SIGNATURES)
    assert results[generated]["clips"]["many_moving"]["measures"]["object dynamic"] == 1

    printed, notes = capsys.readouterr()
    assert f"{generated}: clip 1 of 2" in notes
    assert "| method | dynamic | object dynamic | m.s. | i2v-s | i2v-b | s.c. | b.c. | FVD | FID |" in printed
    assert "| method | log_rmse | delta_1.25 | ate | rte | rre_deg | length | rotation_deg |" in printed
    assert f"FVD and FID against 2 real clips, all in {generated}" in notes
    assert "`worldreel tools weights fetch --recipe evaluate` downloads:\n  m.s.: AMT-S" in notes
    assert "with flow_ba cameras, multiview depth and dis flow" in notes

    assert total["repeated_frame.FVD"] > total["FVD"]
    assert total["true_clips.log_rmse"] == pytest.approx(total["log_rmse"], rel=0.2)
    assert "geometry 2 of 2" in printed
    assert json.loads((tmp_path / "x.json").read_text())[generated]["total"] == total


@pytest.mark.slow
def test_evaluate_model_compares_plain_videos_with_labeled_clips_and_resumes_after_an_interrupt(
    network, tmp_path, capsys, monkeypatch
):
    """Plain videos have no depth and no input image, so their geometry and image-to-video metrics are skipped."""
    generated = store(tmp_path / "made", frames=5, height=48, width=64, focal=60.0)
    videos = tmp_path / "theirs"
    videos.mkdir()
    for clip in shards.read_clips(generated):
        (videos / f"{clip.id}.mp4").write_bytes(codecs.encode_rgb(clip.rgb, clip.fps, crf=10))
    json_path = str(tmp_path / "x.json")
    folders = [str(videos), generated]
    original_measure = Judge.measure
    calls = []

    def interrupt_second_call(self, clip, image):
        calls.append(clip.id)
        if len(calls) == 2:
            raise KeyboardInterrupt
        return original_measure(self, clip, image)

    monkeypatch.setattr(Judge, "measure", interrupt_second_call)
    with pytest.raises(KeyboardInterrupt):
        run.evaluate_model(folders, JUDGE, json_path, options=MetricNetworkPaths(subject=network))
    results = run.evaluate_model(folders, JUDGE, json_path, options=MetricNetworkPaths(subject=network))

    assert len(calls) == 5  # four clips, one of them twice
    theirs, ours = (results[folder]["total"] for folder in folders)
    assert theirs["s.c."] == pytest.approx(ours["s.c."], abs=0.01)
    assert theirs.keys() & {"log_rmse", "i2v-s", "length", "rotation_deg"} == {"length", "rotation_deg"}

    printed, notes = capsys.readouterr()
    assert "| theirs |" in printed
    assert "| made |" in printed
    assert "geometry of 2 clips could not be measured: the geometry metrics need depth and cameras" in notes
    assert "i2v scores of 2 clips could not be measured: the image that it was made from is unknown" in notes
    assert "cannot tell whether" in notes


@pytest.mark.slow
def test_evaluation_warns_that_noise_but_not_the_true_video_is_worse_than_a_repeated_frame(tmp_path, capsys):
    real = _write_videos(tmp_path / "real", ["a.mp4"])
    good = _write_videos(tmp_path / "good", ["a.mp4"])
    (noise := tmp_path / "noise").mkdir()
    frames = np.random.default_rng(0).integers(0, 256, (5, 48, 64, 3), np.uint8)
    (noise / "a.mp4").write_bytes(codecs.encode_rgb(frames, 8.0, crf=10))

    results = run.evaluate_model([good, str(noise)], JUDGE, real=real)

    assert list(results) == [good, str(noise)]
    assert list(results[good]) == ["clips", "total"]
    true = inputs.list_clips(real)[0]().rgb.astype(float)
    expected = np.mean([10 * np.log10(255**2 / np.square(frame - true[0]).mean()) for frame in true[1:]])
    assert results[str(noise)]["total"]["repeated_frame.PSNR"] == pytest.approx(expected)

    printed, notes = capsys.readouterr()
    assert "| (repeated first frame) | 0.000 |" in printed
    assert "| (true clips) |" in printed
    assert f"{noise} is worse than a repeated first frame" in notes
    assert f"{good} is worse" not in notes


def test_psnr_compares_frames_of_the_same_time_and_size():
    true = scene.tiny("orbit")
    larger = true.rgb.repeat(2, axis=1).repeat(2, axis=2)
    slower = AnnotatedClip(id="a", rgb=larger[::2], fps=true.fps / 2, source="a", frames=true.frames[::2])
    too_fast = replace(slower, fps=true.fps)
    assert baselines.measure_psnr(slower, true)["PSNR"] > baselines.measure_psnr(too_fast, true)["PSNR"] + 3


@pytest.mark.slow
@pytest.mark.parametrize("change", ["nothing", "video", "recipe", "network"])
def test_a_resumed_evaluation_reuses_metrics_unless_the_video_recipe_or_network_changed(
    change, network, tmp_path, monkeypatch
):
    folder = _write_videos(tmp_path / "v", ["a.mp4", "b.mp4"])
    result = str(tmp_path / "x.json")
    calls = []

    def measure(self, clip, image):
        calls.append(clip.id)
        if calls == ["a", "b"]:
            raise KeyboardInterrupt
        return {"measures": {}, "refused": {}, "fps": clip.fps}

    monkeypatch.setattr(Judge, "measure", measure)
    with pytest.raises(KeyboardInterrupt):
        run.evaluate_model([folder], JUDGE, result)

    if change == "video":
        _write_videos(tmp_path / "v", ["a.mp4"], frames=6)
    recipe = recipes.annotate_recipe("embedded", []) if change == "recipe" else JUDGE
    run.evaluate_model(
        [folder], recipe, result, options=MetricNetworkPaths(subject=network if change == "network" else None)
    )

    assert calls[2:] == (["b"] if change == "nothing" else ["a", "b"])


def test_a_file_of_the_user_is_not_replaced(tmp_path):
    (tmp_path / "mine.json").write_text('{"mine": 1}')
    with pytest.raises(InputError, match="was not written by this command"):
        run.evaluate_model([_write_videos(tmp_path / "v", ["a.mp4"])], JUDGE, str(tmp_path / "mine.json"))


def test_listing_videos_gives_unique_ids_and_warns_about_other_files(tmp_path, capsys):
    folder = _write_videos(tmp_path, ["x/1.mp4", "y/1.mp4", "a.b.mp4", "a-b.mp4"])
    (tmp_path / "2.gif").touch()
    clips = [read() for read in inputs.list_clips(folder)]
    assert len({clip.id for clip in clips}) == 4
    assert sorted(map(inputs.name_of, clips)) == ["1", "1", "a-b", "a.b"]
    assert f"not measured: 1 file without the suffix of a video, such as {tmp_path}/2.gif" in capsys.readouterr().err


@pytest.mark.slow
def test_real_clips_come_from_the_test_set_that_shares_most_names_with_the_generated_clips(tmp_path):
    out = str(corpus.write(tmp_path, height=32, width=48))
    ids = shards.read_index(out)["clip_id"].to_pylist()
    sets = {"general": ids[:3], "complex": ids[2:5]}
    (tmp_path / "report").mkdir()
    (tmp_path / "report" / "summary.json").write_text(json.dumps({"evaluation": sets}))

    for names, expected in ((ids[2:4], "complex"), (ids[:2], "general"), (["other"], "general")):
        assert [read().id for read in inputs.list_real(out, names)[1]] == sets[expected]


def test_evaluation_batches_are_distinct_clips_and_their_number_is_logged(tmp_path, capsys):
    root = str(corpus.write(tmp_path, height=32, width=48, weight=lambda number: 1.0 + 9 * (number == 0)))
    stream = Stream(root, sizes=[Size(frames=9, height=32, width=48)])
    batches = decoder.read_batches(stream, root, recipes.train_recipe("tiny", []), 4)
    assert len({batch.ids for batch in batches}) == 4
    assert "4 of 6 clips" in capsys.readouterr().err


def test_evaluation_refuses_to_leave_out_more_unreadable_clips_than_the_recipe_allows(tmp_path):
    root = str(corpus.write(tmp_path, height=32, width=48))
    stream = Stream(root, sizes=[Size(frames=9, height=32, width=48)])
    row = shards.read_index(root).to_pylist()[0]
    with next(tmp_path.rglob(row["shard"].rpartition("/")[2])).open("r+b") as tar:
        for part in row["parts"]:
            tar.seek(part["offset"])
            tar.write(bytes(part["size"]))

    with pytest.raises(InputError, match="1 of the 6 evaluation clips could not be read"):
        list(decoder.read_batches(stream, root, recipes.train_recipe("tiny", []), 6))

    tolerant = recipes.train_recipe("tiny", ["reading.max_corrupt=0.2"])
    assert len(list(decoder.read_batches(stream, root, tolerant, 6))) == 5


def test_evaluate_latents_names_its_device_first(tmp_path, capsys):
    root = str(corpus.write(tmp_path, height=32, width=48))
    errors = run.evaluate_latents(root, recipes.train_recipe("tiny", ["sizes=[{frames: 9, height: 32, width: 48}]"]), 1)
    assert errors["AbsRel"] > errors["AbsRel limit"]
    assert "CPU" in capsys.readouterr().err.splitlines()[0]


def test_a_missing_network_is_refused_by_its_name(tmp_path):
    with pytest.raises(InputError, match=r"dino\.pt: no such file"):
        run.evaluate_model([], JUDGE, options=MetricNetworkPaths(subject=str(tmp_path / "dino.pt")))


def test_fid_requires_real_clips(network):
    with pytest.raises(InputError, match="--real"):
        run.evaluate_model([], JUDGE, options=MetricNetworkPaths(fid=network))


def test_a_folder_without_clips_is_refused(tmp_path):
    (tmp_path / "shards").mkdir()
    with pytest.raises(InputError, match=r"no clip|no shard"):
        run.evaluate_model([str(tmp_path)], JUDGE)


def test_a_video_that_changes_resolution_is_refused(tmp_path):
    parts = ([videos.pattern(n, *size) for n in range(4)] for size in ((48, 64), (96, 128)))
    path = videos.write_sizes(tmp_path / "call.webm", parts)
    with pytest.raises(
        InputError, match=rf"^{path}: holds 8 frames of 64 x 48 and 128 x 96, expected at least 2 frames"
    ):
        run.evaluate_model([str(tmp_path)], JUDGE)


def test_labeled_clips_of_videos_find_their_true_clips_by_id(tmp_path, monkeypatch):
    clip = replace(scene.tiny("orbit"), id="a", source="walk.mp4")
    shards.write_shard(str(tmp_path), "a", [("a", shards.encode(clip, shards.Store()), shards.index_row(clip))])
    monkeypatch.setattr(Judge, "measure", lambda *_: {"measures": {}, "refused": {}, "fps": clip.fps})
    assert "PSNR" in run.evaluate_model([str(tmp_path)], JUDGE, real=str(tmp_path))[str(tmp_path)]["total"]


def test_only_a_higher_fvd_loses_to_the_repeated_frame():
    assert baselines.describe_worse_metrics({"FVD": 2.0}, {"FVD": 1.0})
    assert not baselines.describe_worse_metrics({"FVD": 1.0}, {"FVD": 2.0})
