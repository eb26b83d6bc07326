"""Training never samples what one of its dataset folders withholds, and a model is never tested on what it has seen."""

import json
import shutil
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support import scene
from tests.support.command import refusal, worldreel
from tests.support.training import ranks, runs
from worldreel.pipelines.evaluate.model import inputs
from worldreel.pipelines.generate import test_sets
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards.fingerprints import read_fingerprints
from worldreel.shared.shards.selection import read_selection
from worldreel.train import loop
from worldreel.train.run import withheld
from worldreel.train.run.callbacks import validation

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("without_plots")]

CUT = [f"--set=cut.{option}" for option in ("height=48", "width=64", "frames=9", "min_frames=9")]
VIDEOS = {
    "a": {"train/own_a": 0, "train/dropped": 1, "train/removed": 2, "test/held": 3, "validation/check": 4},
    "b": {"train/own_b": 5, "train/like_dropped": 1, "train/like_removed": 2, "train/like_held": 3},
    "c": {"train/own_c": 6, "validation/like_own_a": 0, "validation/fresh": 7},
}
"""The seed of each video's footage, by dataset. The videos named `like_…` are slightly darker than their original."""


def recipe(steps: int = 4, **changes) -> loop.TrainRecipe:
    plain = ranks.quick(("generator", steps))
    logging = plain.logging.changed(validate_every=1, num_validation=4)
    options = {"splits": ("train",), "logging": logging, "model": plain.model.changed(sampling_steps=1)}
    return plain.changed(**options | changes)


def write_video(path: Path, seed: int) -> None:
    clip = scene.clip("lateral", frames=9, height=48, width=64, focal=60.0, seed=seed)
    rgb = (clip.rgb * 0.98).astype(np.uint8) if path.stem.startswith("like_") else clip.rgb
    cameras = {"poses": clip.cameras.world_from_cam, "intrinsics": clip.cameras.intrinsics}
    path.parent.mkdir(parents=True, exist_ok=True)
    np.savez(path, video=rgb, fps=8.0, depth=clip.depth.z, masks=clip.motion.dynamic, **cameras)


@pytest.fixture(scope="module")
def prepared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The three curated datasets."""
    folder = tmp_path_factory.mktemp("unseen")
    for name, videos in VIDEOS.items():
        for video, seed in videos.items():
            write_video(folder / "videos" / name / f"{video}.npz", seed)
        worldreel("annotate", f"npz:{folder}/videos/{name}", folder / name, "--inline", "--recipe=embedded", *CUT)

    (folder / "drop.txt").write_text(str(folder / "videos/a/train/dropped.npz"))
    worldreel("remove", folder / "a", folder / "videos/a/train/removed.npz")
    for name in VIDEOS:
        options = [f"--set=drop_list={folder}/drop.txt"] if name == "a" else []
        worldreel("curate", folder / name, "--set=report.previews=0", *options)
    return folder


@pytest.fixture(autouse=True)
def in_copy(prepared: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shutil.copytree(prepared, tmp_path / "copy"))


@pytest.fixture
def used(prepared: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, set[str]]:
    """Collects the names of the videos that training steps and validation really load."""
    names = names_by_id(prepared)
    used = {"training": set(), "validation": set()}
    accumulate_gradient = loop.accumulate_gradient
    load_samples = validation._load_samples

    def note_step(trainer, step, batch):
        batch = list(batch)
        used["training"].update(names[clip_id] for micro in batch for clip_id in micro.samples.ids)
        accumulate_gradient(trainer, step, batch)

    def note_validation(*arguments):
        for batch, noise in load_samples(*arguments):
            used["validation"].update(names[clip_id] for clip_id in batch.ids)
            yield batch, noise

    monkeypatch.setattr(loop, "accumulate_gradient", note_step)
    monkeypatch.setattr(validation, "_load_samples", note_validation)
    return used


def names_by_id(folder: Path) -> dict[str, str]:
    rows = (row for name in VIDEOS for row in read_selection(folder / name).to_pylist())
    return {row["clip_id"]: Path(row["source"]).stem for row in rows}


def listed_videos(prepared: Path) -> set[str]:
    return {
        names_by_id(prepared)[clip_id] for clip_id in pq.read_table("run/trained-on.parquet")["clip_id"].to_pylist()
    }


def generated_videos(prepared: Path) -> set[str]:
    return {names_by_id(prepared)[path.stem] for path in Path("new/videos").iterdir()}


def swap_splits(dataset: str) -> None:
    """Exchanges a dataset's training and validation clips, as curating it with other splits might."""
    table = pq.read_table(f"{dataset}/selection.parquet")
    swapped = {"train": "validation", "validation": "train"}
    rows = [row | {"split": swapped.get(row["split"], row["split"])} for row in table.to_pylist()]
    pq.write_table(pa.Table.from_pylist(rows, table.schema), f"{dataset}/selection.parquet")
    test_ids = [row["clip_id"] for row in rows if row["keep"] and row["split"] == "validation"]
    Path(dataset, "report/summary.json").write_text(json.dumps({"evaluation": {"general": test_ids}}))


def test_training_on_two_folders_samples_nothing_that_one_holds_out_dropped_or_removed(prepared, used) -> None:
    with runs.only_steps():
        loop.train(recipe(6), ["a", "b"], "run")

    assert used == {"training": {"own_a", "own_b"}, "validation": {"check"}}
    assert listed_videos(prepared) == {"own_a", "own_b"}
    assert "Training leaves out 3 clips" in runs.events(Path("run"), "withheld_clips")[0]["message"]


def test_training_on_the_test_split_by_request_still_leaves_out_dropped_and_removed_footage(prepared) -> None:
    with runs.only_steps():
        loop.train(recipe(1, splits=("train", "test")), ["a", "b"], "run")

    assert listed_videos(prepared) == {"own_a", "own_b", "held", "like_held"}


def test_run_that_has_sampled_withheld_footage_resumes_without_it_and_remembers_it(prepared, used, monkeypatch) -> None:
    with runs.only_steps():
        with monkeypatch.context() as patch:
            patch.setattr(withheld, "find_across_folders", lambda *_: withheld.Withheld())
            loop.train(recipe(1), ["a", "b"], "run")
        used["training"].clear()
        loop.train(recipe(7), ["a", "b"], "run")

    assert used["training"] == {"own_a", "own_b"}
    assert "like_held" in listed_videos(prepared)


def test_training_is_refused_if_all_its_footage_is_withheld() -> None:
    with pytest.raises(InputError, match=r"too few clips are left.*is in the split validation of c"):
        loop.train(recipe(mixture={"a": 1, "c": 1}), ["a", "c"], "run")


def test_fine_tuned_model_is_not_validated_or_tested_on_copies_of_its_parents_clips(prepared, used) -> None:
    runs.train(recipe(1), "a", "parent")
    shutil.rmtree("a")
    used["validation"].clear()

    runs.train(recipe(1, model={"base": "parent/model", "sampling_steps": 1}), "c", "run")
    shutil.rmtree("parent")
    worldreel("generate", "run/model", "new", "--list=c")

    assert used["validation"] == {"fresh"}
    assert generated_videos(prepared) == {"fresh"}


def test_resumed_run_is_not_validated_or_tested_on_clips_that_were_moved_into_validation(used) -> None:
    runs.train(recipe(1), "a", "run")
    swap_splits("a")
    used["validation"].clear()

    assert "trained on the footage of every clip" in refusal("generate", "run", "new", "--list=a")
    with runs.only_steps():
        runs.train(recipe(2, allow_other_selection=True), "a", "run")
    assert not used["validation"]


def test_frames_that_are_still_stored_overrule_the_fingerprints_of_a_run(prepared) -> None:
    runs.train(recipe(1), "a", "run")
    (check_id,) = (clip_id for clip_id, name in names_by_id(prepared).items() if name == "check")
    (path,) = Path("run/trained-on").iterdir()
    table = pq.read_table(path)
    misleading = read_fingerprints("a", [check_id])["sketch"]
    pq.write_table(table.set_column(table.column_names.index("sketch"), "sketch", misleading), path)

    worldreel("generate", "run", "new", "--list=a")

    assert generated_videos(prepared) == {"check"}


def test_copy_of_a_model_is_tested_on_its_dataset_only_while_the_selection_is_the_same(prepared) -> None:
    runs.train(recipe(1), "a", "run")
    worldreel("publish", "run", "shared/model")

    worldreel("generate", "shared/model", "new", "--list=a")
    assert generated_videos(prepared) == {"check"}

    swap_splits("a")
    assert "only its run folder lists those clips" in refusal("generate", "shared/model", "other", "--list=a")


def test_evaluation_leaves_out_the_test_clips_that_one_of_the_models_has_seen(prepared) -> None:
    for dataset, output_folder in ("a", "new"), ("b", "other"):
        runs.train(recipe(1), dataset, f"run-{dataset}")
        worldreel("generate", f"run-{dataset}", output_folder, "--list=c")
    names = names_by_id(prepared)
    assert len(list(shards.read_clips("other"))) == 2

    seen_ids = test_sets.read_seen("new")

    assert [names[inputs.name_of(read())] for read in inputs.list_unseen("other", seen_ids)] == ["fresh"]
    assert [names[read.name] for read in inputs.list_real("c", (), seen_ids)[1]] == ["fresh"]
