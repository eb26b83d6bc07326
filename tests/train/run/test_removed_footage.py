"""Removed clips leave a run's caches and images when it next starts, and everything else stays."""

import json
import shutil
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

from tests.support.training import corpus, ranks, runs
from worldreel.pipelines.common import viewer
from worldreel.pipelines.maintain import removed
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.train import loop
from worldreel.train.data.stream import Stream

pytestmark = pytest.mark.slow

RECIPE = ranks.quick(("decoder", 6))
RECIPE = RECIPE.changed(
    splits=("train",),
    latent_cache="latents",
    model=RECIPE.model.changed(sampling_steps=1),
    reading=RECIPE.reading.changed(cache="bytes"),
    logging=RECIPE.logging.changed(sample_every=6, tensorboard=True),
)
PREVIEW = {"samples/00000006.png", "samples/00000006.mp4", "samples/00000006/index.html"}
IMAGES = {"targets.png", "predictions.png", *PREVIEW}


@pytest.fixture(scope="module")
def finished(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A finished run on five clips. The sixth clip of its dataset is a test clip."""
    folder = tmp_path_factory.mktemp("removed")
    corpus.write(folder / "data", height=16, width=32, split=lambda number: "test" if number == 5 else "train")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        loop.train(RECIPE, "data", "run", show=viewer.show)
    return folder


@pytest.fixture(autouse=True)
def in_copy(finished: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(finished, tmp_path / "copy"))


def sampled_clip(position: int) -> str:
    return Stream("data", seed=RECIPE.seed, sizes=RECIPE.sizes)[position].clip_id


def remove(clip_id: str) -> None:
    removed.write("data/removed.jsonl", [removed.Removal(video="video.mp4", clip=clip_id)])


def start_again(recipe: loop.TrainRecipe = RECIPE) -> None:
    with pytest.raises(InputError, match="another selection"):
        runs.train(recipe, "data", "run")


def cached_clips() -> list[set[str]]:
    return [{shards.read_artifact(path)[0] for path in Path(cache).rglob("*.clip")} for cache in ("run", "bytes")]


def existing_images() -> set[str]:
    return {name for name in IMAGES if Path("run", name).exists()}


def as_earlier_release() -> None:
    """Takes the clips out of the cache's file names and out of the event log."""
    for path in list(Path().rglob("*.clip")):
        path.rename(path.with_name(path.name.partition("-")[2]))
    lines = Path("run/events.jsonl").read_text().splitlines(keepends=True)
    Path("run/events.jsonl").write_text("".join(line for line in lines if json.loads(line)["event"] != "image"))


@pytest.mark.parametrize("is_earlier_release", [False, True])
def test_removed_clip_leaves_the_caches_and_images_even_if_the_command_is_refused(is_earlier_release: bool) -> None:
    if is_earlier_release:
        as_earlier_release()
    clip_id = sampled_clip(0)
    before = cached_clips()
    assert all(clip_id in clips for clips in before)
    assert existing_images() == IMAGES
    assert EventAccumulator("run/tensorboard").Reload().Tags()["images"]

    remove(clip_id)
    start_again()

    assert cached_clips() == [clips - {clip_id} for clips in before]
    assert existing_images() <= (set() if is_earlier_release else {"predictions.png"})
    assert "00000006" not in Path("run/samples/index.html").read_text()
    board = EventAccumulator("run/tensorboard").Reload()
    assert not board.Tags()["images"]
    assert len(board.Scalars("loss/total")) == 6


def test_only_the_images_that_show_the_removed_clip_are_deleted() -> None:
    (predicted,) = (event for event in runs.events(Path("run"), "image") if event["name"] == "predictions.png")
    remove(next(clip_id for clip_id in predicted["clips"] if clip_id != sampled_clip(0)))

    start_again()

    assert "predictions.png" not in existing_images()
    assert existing_images() >= PREVIEW


def test_removing_a_clip_that_the_run_never_read_deletes_nothing() -> None:
    before = runs.snapshot(Path("run")) | runs.snapshot(Path("bytes"))
    remove(pq.read_table("data/selection.parquet")["clip_id"][5].as_py())

    assert "nothing to train" in runs.train(RECIPE, "data", "run").message
    assert runs.snapshot(Path("run")) | runs.snapshot(Path("bytes")) == before


def test_caches_of_the_last_start_are_cleaned_when_the_command_turns_them_off() -> None:
    clip_id = sampled_clip(0)
    remove(clip_id)

    start_again(RECIPE.changed(latent_cache="", reading=RECIPE.reading.changed(cache="")))

    assert not any(clip_id in clips for clips in cached_clips())
