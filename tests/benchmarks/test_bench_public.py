"""`make bench-public` on miniatures of the datasets."""

import json
import shutil
from collections import Counter
from pathlib import Path

import numpy as np
import pytest

from tests.benchmarks import bench_filmed, bench_public, public_report
from tests.pipelines.evaluate.test_public_benchmarks import (
    blank_clip,
    random_path,
    with_cameras,
    write_davis,
    write_tum,
)
from tests.support import command, disturbances
from tests.support.miniatures.independent import extra_sets, files
from tests.support.miniatures.independent.world import World
from tests.support.wrong_labels import write_run
from worldreel.annotate.ingest.cut import clip_size
from worldreel.pipelines.dataset.progress import Progress
from worldreel.pipelines.evaluate.labels.protocols import for_benchmark
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.errors import InputError

BENCHMARKS = public_report.read_benchmarks()
DESK = "rgbd_dataset_freiburg1_desk"


def test_every_published_row_fills_its_table_and_means_cover_the_protocols_sequences() -> None:
    for key, benchmark in BENCHMARKS.items():
        columns = benchmark.sequences if benchmark.by_sequence else benchmark.metrics
        for methods in benchmark.published.values():
            assert {len(row) for row in methods.values()} == {len(columns)}
        if not benchmark.by_sequence and key != "davis-held-out":  # we chose those videos, so no protocol lists them
            protocol = for_benchmark(benchmark.protocol, set(benchmark.sequences))
            assert protocol.list_expected([min(benchmark.sequences)]) == set(benchmark.sequences)


@pytest.mark.parametrize(
    ("name", "source", "size"),
    [("light", (480, 854), (240, 427)), ("open", (480, 854), (480, 854)), ("open", (436, 1024), (480, 1127))],
)
def test_clips_have_the_recipes_height_and_the_frames_shape(
    tmp_path: Path, name: str, source: tuple[int, int], size: tuple[int, int]
) -> None:
    files.image(tmp_path / "0.png", np.zeros(source, np.uint8))
    recipe = annotate_recipe(name, [])
    cut = annotate_recipe(recipe, bench_public.choose_options(recipe, tmp_path / "0.png", 24)).cut
    assert (clip_size(*source, cut), cut.keep_rest, cut.fps) == (size, "all", 24)


@pytest.mark.parametrize(
    ("key", "count", "frames"),
    [("bonn", 150, range(30, 140)), ("tum-dynamics", 280, range(0, 270, 3)), ("tum", 10, range(0, 10, 3))],
)
def test_only_the_frames_of_the_protocol_are_labeled(tmp_path: Path, key: str, count: int, frames: range) -> None:
    write_tum(tmp_path / min(BENCHMARKS[key].sequences), random_path(count))
    (sequence,) = bench_public.find_sequences(tmp_path)[0].values()
    assert bench_public.choose_frames(BENCHMARKS[key], sequence) == list(frames)
    assert BENCHMARKS[key].step == frames.step


def test_labels_of_other_code_options_or_frames_are_not_reused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_public, "ROOT", tmp_path)

    def after_editing(name: str, *options: str) -> str:
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        with open(tmp_path / name, "a") as file:
            file.write("more")
        return bench_public.fingerprint(annotate_recipe("light", options), [tmp_path / "0.png"])

    first = after_editing("0.png")
    assert after_editing("README.md", "fleet.workers=1") == after_editing("pipelines/evaluate/tables.py") == first
    others = {after_editing("README.md", "cut.frames=9"), after_editing("annotate/plan.py"), after_editing("0.png")}
    assert len(others - {first}) == 3


def test_only_the_sequence_that_lacks_something_is_marked_as_partial(tmp_path: Path) -> None:
    poses = random_path(12)
    frames = {DESK: [0, 3, 6, 9], f"{DESK}2": [0, 3, 6, 9]}
    sources = [write_tum(tmp_path / name, poses) for name in frames]
    clips = [with_cameras(blank_clip(path, frames[DESK]), poses[::3]).with_(id=path.parent.name) for path in sources]
    write_run(tmp_path / "run", *clips)
    missing = max(sources[1].iterdir())
    missing.unlink()

    result = bench_public.score(BENCHMARKS["tum"], tmp_path / "run", [path.parent for path in sources], frames)

    facts = dict.fromkeys(("recipe", "depth_network", "frames", "folder"))
    table = public_report.format_result(BENCHMARKS["tum"], result | facts | {"labeling": {"version": 0, "seconds": {}}})
    assert table.splitlines()[1].split() == ["worldreel", "-", "0.000", "0.000", "(partial)", *"------"]
    assert f"lacks {missing}" in table
    assert result["rules"]["depth"] is None


def test_what_is_missing_is_named_before_anything_is_labeled(tmp_path: Path, capsys: pytest.CaptureFixture) -> None:
    data = tmp_path / "data"
    write_davis(data / "DAVIS")
    shutil.rmtree(data / "DAVIS/JPEGImages")
    write_tum(data / DESK, random_path(3))
    (data / DESK / "groundtruth.txt").unlink()
    write_tum(data / "rgbd_bonn_crowd2", random_path(3))
    extra_sets.sintel(data / "sintel", World(), sequence="alley_2")
    shutil.rmtree(data / "sintel/training/final")

    assert bench_public.main([str(data), "--recipe=embedded", f"--out={tmp_path}/out"]) == 1

    report = capsys.readouterr().out
    assert report.count(f"{data}/DAVIS/JPEGImages/480p: is missing") == 1
    assert f"lacks {data}/{DESK}/groundtruth.txt" in report
    assert "rgbd_bonn_crowd2: has 3 frames, but the protocol needs frame 139" in report
    assert "no frames in final/alley_2" in report
    assert "Not found: 7-scenes" in report
    assert not list(tmp_path.glob("out/*/run"))


def test_a_given_calibration_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InputError, match="no calibration"):
        bench_public.main([str(tmp_path), "--recipe=embedded", command.KNOWN_FOCAL])


@pytest.mark.slow
def test_an_interrupted_benchmark_resumes_and_keeps_its_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = tmp_path / "data"
    for seed, name in enumerate(("dog", "goat", "lucia")):  # the last belongs to the training set
        for t, image in enumerate(disturbances.panning(5, 48, 64, seed=seed)):
            files.image(data / f"DAVIS/JPEGImages/480p/{name}/{t:05}.jpg", image)
            files.image(data / f"DAVIS/Annotations/480p/{name}/{t:05}.png", np.zeros((48, 64), np.uint8))
    write_tum(data / DESK, random_path(3))
    (data / DESK / "rgb.txt").write_text("damaged")
    out = tmp_path / "out"
    arguments = [str(data), "--recipe=embedded", "--inline", "--set=cut.height=48 cut.frames=5", f"--out={out}"]
    calls = []

    def annotate(*arguments: object) -> int:
        """Runs the command in this process. The first call is interrupted after one video."""
        calls.append(command.worldreel(*arguments, *([] if calls else ["--limit=1"])))
        return -9 if len(calls) == 1 else 0

    monkeypatch.setattr(bench_filmed, "worldreel", annotate)
    monkeypatch.setenv("WORLDREEL_NETWORK_CACHE", str(tmp_path / "cache"))
    bench_public.main(arguments)
    assert "Failed: davis" in (out / "results.txt").read_text()
    (path,) = out.glob("davis-*/labeling.json")
    record = json.loads(path.read_text())
    path.write_text(json.dumps(record | {"seconds": dict.fromkeys(record["seconds"], 1e6)}))

    bench_public.main(arguments)
    report = (out / "results.txt").read_text()
    monkeypatch.delenv("WORLDREEL_NETWORK_CACHE")
    assert bench_public.main(arguments) == 1

    result = json.loads((out / "results.json").read_text())["davis"]
    assert (sorted(result["sequences"]), result["frames"], result["total"]["masks.coverage"]) == (
        ["dog", "goat"],
        10,
        1,
    )
    assert sum(result["labeling"]["seconds"].values()) > 1e6
    assert len(calls) == 2
    assert (out / "results.txt").read_text() == report
    assert f"{result['total']['masks.J']:.3f} (partial)" in report
    assert "dog: has 5 frames, expected 60" in report
    assert "not the recipe's speed" in report
    assert f"Failed: {data}/{DESK}/rgb.txt" in report


def test_an_option_may_contain_blanks(tmp_path: Path) -> None:
    options = ["depth={kind: transformers, model: a/b}", "cut.frames=9"]
    assert bench_public.parse([str(tmp_path), "--recipe=light", "--set", " ".join(options)]).set == options


def test_frames_without_a_pose_do_not_count_on_tums_dynamic_sequences(tmp_path: Path) -> None:
    benchmark = BENCHMARKS["tum-dynamics"]
    trajectory = write_tum(tmp_path / min(benchmark.sequences), random_path(9)).with_name("groundtruth.txt")
    trajectory.write_text(trajectory.read_text().partition("\n")[2])
    (sequence,) = bench_public.find_sequences(tmp_path)[0].values()
    assert bench_public.choose_frames(benchmark, sequence) == [1, 4, 7]


def test_every_third_frame_is_labeled_at_its_own_rate_and_meets_its_pose(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    poses = random_path(12)
    write_tum(tmp_path / "data" / DESK, poses)

    def annotate(_: str, frames: Path, run: Path, *options: str) -> int:
        write_run(run, with_cameras(blank_clip(frames / DESK, range(4)), poses[::3]))
        Progress(complete=True).write(str(run))
        return 0

    monkeypatch.setattr(bench_filmed, "worldreel", annotate)
    assert bench_public.main([f"{tmp_path}/data", "--recipe=embedded", f"--out={tmp_path}/out"]) == 0

    result = json.loads((tmp_path / "out/results.json").read_text())["tum"]
    assert "cut.folder_fps=10 cut.fps=10 " in result["recipe"]
    assert result["total"]["cameras.ate"] < 1e-6


def test_labeling_is_not_finished_while_a_video_has_failed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for num_failed in (1, 0):
        monkeypatch.setattr(bench_filmed, "worldreel", lambda *_, status=num_failed: status)
        failed = +Counter(refused=num_failed)
        Progress(complete=True, annotated=1, failed=failed, videos_failed=num_failed).write(str(tmp_path / "run"))
        assert bench_public.annotate(tmp_path, [], "a CPU")["finished"] == (num_failed == 0)
