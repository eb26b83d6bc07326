"""`worldreel annotate --dry-run` prints the plan and a forecast that a real run confirms, and it changes nothing."""

import json
import re
import shutil
import socket
from pathlib import Path

import pytest
from huggingface_hub import constants

from tests.support import scene
from tests.support.command import KNOWN_FOCAL, TINY, refusal, terminal_output, worldreel
from tests.support.videos import numbered
from tests.support.videos import write as write_video
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import overview
from worldreel.shared import shards
from worldreel.shared.shards import codecs

EMBEDDED = ("--recipe=embedded", "--inline", *TINY, KNOWN_FOCAL, "--set=fleet.workers=1")


@pytest.fixture(scope="module")
def videos(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Thirty copies of a video that gives two clips."""
    folder = tmp_path_factory.mktemp("videos")
    data = codecs.encode_rgb(scene.clip("lateral", frames=19, height=96, width=128, focal=120.0).rgb, 24.0, crf=14)
    for number in range(30):
        (folder / f"{number:02d}.mp4").write_bytes(data)
    return folder


@pytest.fixture
def without_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WORLDREEL_WEIGHTS", str(tmp_path / "weights"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))


def _megabytes(printed: str) -> float:
    return float(re.findall(r"^  Disk +about ([\d.]+) MB", printed, re.MULTILINE)[0])


@pytest.mark.usefixtures("without_weights")
@pytest.mark.parametrize("name", recipes.ANNOTATE)
def test_dry_run_lists_stages_and_downloads_even_if_the_source_is_missing(name: str, tmp_path: Path) -> None:
    printed = terminal_output(
        "annotate", tmp_path / "missing", tmp_path / "out", f"--recipe={name}", "--dry-run", "--verbose"
    )

    assert printed.startswith(f"Recipe: {name}, on the ")
    table = printed.partition("\nstage ")[2]
    stages = recipes.ANNOTATE[name].plan.stages
    for stage, line in zip(stages, table.splitlines()[1 : 1 + len(stages)], strict=True):
        assert re.match(rf"{stage.name} +{re.escape(stage.kind)} +{', '.join(stage.provides)}", line)

    assert ("Downloads  none" in printed) == (name == "embedded")
    assert ("SmolVLM2-256M-Video-Instruct (1.0 GB)" in printed) == (name == "open")  # it runs on the CPU here
    assert ("SmolVLM2-2.2B-Instruct (9.0 GB)" in printed) == (name == "paper")
    assert bool(re.search(r"(?s)GPU memory  at least \d\d GB.*cameras.* GB for the work of depth", printed)) == (
        name == "paper"
    )

    assert re.search("no forecast .*missing: no such file or folder", printed)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.slow
def test_dry_run_forecasts_from_a_trial_clip_and_later_from_already_labeled_clips(videos: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    before = terminal_output("annotate", videos, out, *EMBEDDED, "--dry-run")
    assert not out.exists()
    assert "Clips      about 60 from 30 videos" in before
    assert "the length of 20 videos" in before
    assert "one clip of 9 frames that was labeled on this machine." in before

    worldreel("annotate", videos, out, *EMBEDDED, "--limit=1")
    after = terminal_output("annotate", videos, out, *EMBEDDED, "--dry-run")
    assert "Clips      about 60 from 30 videos" in after
    assert f"scaled from the 2 clips in {out}" in after
    stored_bytes = sum(part["size"] for row in shards.read_index(out).to_pylist() for part in row["parts"])
    assert _megabytes(after) == pytest.approx(30 * stored_bytes / 1e6, rel=0.05)
    assert _megabytes(before) == pytest.approx(_megabytes(after), rel=0.25)

    # The time is divided among the workers.
    progress = json.loads((out / "progress.json").read_text())
    (out / "progress.json").write_text(json.dumps(progress | {"stage_seconds": {"flow": 200.0, "cameras": 400.0}}))
    printed = worldreel("annotate", videos, out, *EMBEDDED, "--set=fleet.workers=10", "--dry-run")
    assert "about 30 min with 10 workers" in printed

    # Shared networks that are slow limit the speed instead.
    slow_networks = {"stage_seconds": {"flow": 200.0, "cameras": 400.0}, "network_seconds": {"flow": 160.0}}
    (out / "progress.json").write_text(json.dumps(progress | slow_networks))
    shared = (f"--set=fleet.{option}" for option in ("share_networks=true", "workers=10", "workers_per_gpu=10"))
    assert "about 80 min with 10 workers" in worldreel("annotate", videos, out, *EMBEDDED, *shared, "--dry-run")


@pytest.mark.slow
def test_dry_run_suggests_redo_only_where_the_command_would_be_refused(videos: Path, tmp_path: Path) -> None:
    command = ("annotate", videos / "00.mp4", tmp_path / "out", *EMBEDDED)
    changed = (*command, "--set=cut.max_clips_per_shot=1")
    worldreel(*command)

    assert "Next: repeat the command without" in terminal_output(*command, "--dry-run")
    assert "Next: repeat the command without" in terminal_output(*changed, "--dry-run", "--redo")
    assert "Next: replace `--dry-run` by `--redo`" in terminal_output(*changed, "--dry-run")
    assert "another recipe" in refusal(*changed)
    assert "Labeled 1 clip" in terminal_output(*changed, "--redo")


@pytest.mark.slow
@pytest.mark.usefixtures("without_weights")
def test_dry_run_downloads_no_networks_and_says_that_their_time_is_not_included(videos: Path, tmp_path: Path) -> None:
    (tmp_path / "in").mkdir()
    shutil.copy(videos / "00.mp4", tmp_path / "in")
    (tmp_path / "in" / "broken.mp4").write_text("no video")
    (tmp_path / "in" / "metadata.csv").write_text("file_name,caption\n00.mp4,a room\n")
    options = ("--recipe=light", *TINY, KNOWN_FOCAL, "--set=caption={kind: transformers, model: someone/model}")

    printed = terminal_output("annotate", tmp_path / "in", tmp_path / "out", *options, "--dry-run")

    assert "model (size unknown)" in printed
    assert "Downloads  more than " in printed
    assert "Clips      about 2 from 2 videos" in printed
    assert "plus the time of the networks" in printed
    assert "without the recipe's networks" in printed
    assert [path.name for path in tmp_path.iterdir()] == ["in"]


@pytest.mark.slow
@pytest.mark.usefixtures("without_weights")
def test_dry_run_adds_disk_space_for_the_dense_labels_of_a_depth_network(videos: Path, tmp_path: Path) -> None:
    command = ("annotate", videos, tmp_path / "out", *TINY, KNOWN_FOCAL, "--dry-run")
    embedded, light = (_megabytes(worldreel(*command, f"--recipe={name}")) for name in ("embedded", "light"))
    assert 1.1 * embedded < light < 1.3 * embedded


@pytest.mark.slow
def test_dry_run_counts_cluster_workers_and_only_warns_if_the_cluster_is_unreachable(
    annotated: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        address = f"--address=127.0.0.1:{not_listening.getsockname()[1]}"
        command = (
            "annotate",
            annotated / "videos",
            annotated / "data",
            address,
            "--set=fleet.workers=null",
            "--dry-run",
        )
        printed = terminal_output(*command)
    assert "with 1 worker\n" in printed
    assert "warning: The forecast does not know the size of the cluster" in printed

    monkeypatch.setattr("worldreel.pipelines.engine.ray_pool.list_machines", lambda address: [{"CPU": 16.0}] * 4)
    assert "with 64 workers" in worldreel(*command)


@pytest.mark.slow
def test_dry_run_forecasts_clips_and_disk_space_for_a_synthetic_dataset(tmp_path: Path) -> None:
    printed = worldreel("annotate", "rooms:3", tmp_path / "out", *EMBEDDED, "--dry-run")
    assert re.search(r"Clips      about \d+ from 3 ", printed)
    assert _megabytes(printed) > 0


@pytest.mark.parametrize(
    ("num_bytes", "text"), [(4e5, "0.4 MB"), (297e6, "297 MB"), (6.2e9, "6.2 GB"), (3e14, "300 TB")]
)
def test_sizes_have_a_readable_unit(num_bytes: float, text: str) -> None:
    assert overview.size(num_bytes) == text


@pytest.mark.parametrize("content", ["video\n" + "a" * 2_000_000, "name\nwalk.mp4\n"], ids=["long line", "no column"])
def test_dry_run_refuses_a_list_that_annotate_refuses(content: str, tmp_path: Path) -> None:
    (tmp_path / "list.csv").write_text(content)
    command = ("annotate", tmp_path / "list.csv", tmp_path / "out", *EMBEDDED)
    assert refusal(*command, "--dry-run") == refusal(*command)


def test_dry_run_only_warns_if_the_list_can_be_read_but_its_sample_gives_no_forecast(tmp_path: Path) -> None:
    (tmp_path / "walk.mp4").write_text("no video")
    (tmp_path / "list.csv").write_text("video\nwalk.mp4\n")
    assert "no forecast" in terminal_output("annotate", tmp_path / "list.csv", tmp_path / "out", *EMBEDDED, "--dry-run")


def test_dry_run_names_the_limit_that_its_sample_exceeds(tmp_path: Path) -> None:
    write_video(tmp_path / "wide.mp4", numbered(2, 16, 8194))
    printed = terminal_output("annotate", tmp_path / "wide.mp4", tmp_path / "out", *EMBEDDED, "--dry-run")
    assert re.search("no forecast .*wide.mp4.*8,?192", printed)
