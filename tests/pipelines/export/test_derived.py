"""A published, repaired or merged dataset passes the user's decisions on to whatever is made from it."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pytest

from tests.support import curation, derived, living
from tests.support.command import terminal_output
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.evaluate.audit import parts
from worldreel.pipelines.export import shots
from worldreel.pipelines.export.shots import grouping
from worldreel.shared import shards

EXPORT = "export derived --to=to --format=realestate10k --size=stored --workers=1"

pytestmark = pytest.mark.slow
both_commands = pytest.mark.parametrize("derive", [derived.publish, derived.repair])


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("derived")
    living.put(root / "work/in", a=0, b=1)
    living.put(root / "work/more", c=5)
    run_annotate(root / "work/in", root / "work/out")
    run_annotate(root / "work/more", root / "work/second")
    living.curate(root / "work/second")
    shutil.copytree(root / "work", root / "saved")
    return root


@pytest.fixture(autouse=True)
def work(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enters a folder with the dataset `out` of the videos `a` and `b`, and the dataset `second` of the video `c`."""
    shutil.rmtree(root / "work")
    monkeypatch.chdir(shutil.copytree(root / "saved", root / "work"))


def run(line: str, code: int = 0) -> str:
    return terminal_output(*line.split(), code=code)


def ids_of(dataset: str, video: str = "") -> set[str]:
    return {row["clip_id"] for row in shards.read_index(dataset).to_pylist() if row["source"].endswith(f"{video}.mp4")}


def exported_ids() -> set[str]:
    return {path.stem for path in Path("to").glob("video_clips/*")}


def correct(video: str, **columns: object) -> None:
    (index,) = Path("out/shards").glob("*.parquet")
    living.correct_index(Path("out"), index.stem, dict.fromkeys(ids_of("out", video), columns))


def replace_video() -> None:
    living.put("in", a=2)
    run_annotate("in", "out", changed="replace")


def forget_lineage() -> None:
    """Makes `derived` look as if an earlier release had written it."""
    for path in Path("derived/.worldreel").glob("*.json*"):
        path.unlink()


@both_commands
@pytest.mark.parametrize("change", [lambda: run("remove out in/a.mp4"), replace_video], ids=["removed", "replaced"])
def test_clips_that_leave_a_derived_dataset_of_an_earlier_release_leave_its_export(derive, change) -> None:
    derive("out", "derived")
    forget_lineage()
    run(EXPORT)
    change()
    derive("out", "derived")

    run(EXPORT)

    assert exported_ids() == ids_of("out")


@both_commands
def test_replaced_clips_leave_the_export_although_the_derived_dataset_was_made_anew(derive) -> None:
    derive("out", "derived")
    run(EXPORT)
    replace_video()
    shutil.rmtree("derived")
    derive("out", "derived")

    run(EXPORT)

    assert exported_ids() == ids_of("derived")


@both_commands
def test_batches_that_pass_through_one_derived_folder_all_stay_in_the_export(derive) -> None:
    """The second batch has the paths of the first, and one of its videos."""
    derive("out", "derived")
    run(EXPORT)
    first_batch = exported_ids()
    for folder in ("out", "derived"):
        shutil.rmtree(folder)
    replace_video()
    derive("out", "derived")

    run(f"{EXPORT} --redo")

    assert exported_ids() == first_batch | ids_of("out")


def test_export_of_a_merge_keeps_a_lost_video_whose_path_another_one_has() -> None:
    Path("second").rename("other")
    living.put("in", a=2)
    run_annotate("in/a.mp4", "second")
    living.curate("second")
    derived.merge("out", "derived")
    run(EXPORT)
    all_ids = exported_ids()
    for path in Path("out/shards").iterdir():
        path.unlink()
    shutil.copytree("other/shards", "out/shards", dirs_exist_ok=True)
    derived.merge("out", "derived")

    run(EXPORT, code=1)

    assert exported_ids() >= all_ids


def merge_and_publish(dataset: str, to: str) -> None:
    derived.merge(dataset, "merged")
    run(f"publish merged {to} --workers=1 --redo")


def merge_and_repair(dataset: str, to: str) -> None:
    derived.merge(dataset, "merged")
    shutil.rmtree(to, ignore_errors=True)
    derived.repair("merged", to)


@pytest.mark.parametrize("derive", [derived.merge, merge_and_publish, merge_and_repair])
def test_export_asks_for_redo_if_a_video_was_replaced_before_a_merge(derive) -> None:
    derive("out", "derived")
    run(EXPORT)
    old_ids = ids_of("out", "a")
    replace_video()
    derive("out", "derived")

    assert min(old_ids) in run(EXPORT, code=1)
    assert exported_ids() >= old_ids
    run(f"{EXPORT} --redo")
    assert exported_ids() == ids_of("derived")


def test_clip_that_a_licence_has_dropped_leaves_the_copies_of_a_merge() -> None:
    def update() -> None:
        run("publish out commercial --commercial --workers=1")
        derived.merge("commercial", "derived")

    correct("", licence="CC0-1.0")
    update()
    run("publish derived published --workers=1")
    run(EXPORT)
    earlier_ids = exported_ids()
    correct("a", licence="CC-BY-NC-4.0")
    update()

    run(EXPORT)
    assert exported_ids() == ids_of("derived") < earlier_ids
    run("publish derived published --workers=1")
    assert ids_of("published") == ids_of("derived")


def test_audit_without_a_repair_does_not_read_the_selection() -> None:
    before = parts.divide_into_parts("out", None)
    living.curate("out", splits={"test": 0.98})
    assert parts.divide_into_parts("out", None) == before


def test_batch_that_replaces_a_publication_does_not_cost_the_export_its_earlier_clips() -> None:
    run("publish out derived")
    run(EXPORT)
    first_batch = exported_ids()
    shutil.rmtree("out")
    replace_video()
    run("publish out derived --redo")

    run(f"{EXPORT} --redo")

    assert exported_ids() == first_batch | ids_of("out")


def test_clips_that_lose_their_licence_leave_the_copies_of_a_commercial_publication() -> None:
    correct("", licence="CC0-1.0")
    run("publish out derived --commercial")
    run("publish derived to")
    correct("a", licence="CC-BY-NC-4.0")
    run("publish out derived --commercial")

    run("publish derived to")

    assert living.ids_in_tars(Path("to")) == ids_of("out", "b")


def test_removal_passes_through_a_publication_whose_update_is_refused() -> None:
    run("publish out derived")
    run(EXPORT)
    run("remove out in/a.mp4")
    Path("derived/README.md").write_text("edited")
    run("publish out derived", code=1)

    run(EXPORT)

    assert exported_ids() == ids_of("out")


def test_removal_of_every_video_passes_through_a_publication() -> None:
    run("publish out derived")
    run(EXPORT)
    run("remove out in/a.mp4 in/b.mp4")
    run("publish out derived", code=1)

    run(EXPORT, code=1)

    assert not exported_ids()


def test_revoked_removal_no_longer_hides_clips_in_a_publication() -> None:
    clip_ids = ids_of("out")
    run("remove out in/a.mp4")
    run("publish out derived")
    Path("out/removed.jsonl").unlink()
    run_annotate("in", "out")

    run("publish out derived")

    assert ids_of("derived") == clip_ids


def test_dropped_clips_leave_an_export_that_has_missed_an_update() -> None:
    correct("", licence="CC0-1.0")
    run("publish out derived --commercial")
    run(EXPORT)
    correct("a", licence="CC-BY-NC-4.0")
    for _ in range(2):
        run("publish out derived --commercial")

    run(EXPORT)

    assert exported_ids() == ids_of("out", "b")


def test_repaired_dataset_keeps_its_splits_if_the_selection_is_lost() -> None:
    living.curate("out", splits={"test": 0.98})
    derived.repair("out", "derived")
    Path("out/selection.parquet").unlink()

    printed = run("evaluate audit out derived-audit --repair=derived --workers=1", code=1)

    assert "selection" in printed
    assert set(shards.read_index("derived")["split"].to_pylist()) == {"test"}


def test_publication_does_not_name_a_removed_video() -> None:
    run("remove out in/a.mp4")
    run("publish out derived")
    assert not living.files_with("a.mp4", Path("derived"))


def test_copy_without_hidden_files_asks_for_redo_if_a_video_has_changed() -> None:
    def download() -> None:
        run("publish out hub")
        shutil.rmtree("derived", ignore_errors=True)
        shutil.copytree("hub", "derived", ignore=shutil.ignore_patterns(".*"))

    download()
    run(EXPORT)
    old_ids = ids_of("out", "a")
    replace_video()
    download()

    for _ in range(2):
        assert min(old_ids) in run(EXPORT, code=1)
    run(f"{EXPORT} --redo")
    assert exported_ids() == ids_of("out")


def test_repaired_dataset_has_every_index_column_of_a_sound_clip() -> None:
    correct("", **{"split": "test", "score.nsfw": 0.5, "phash": 7, "unused": "the end"})
    derived.repair("out", "derived")

    original, repaired = (living.contents(Path(folder)) for folder in ("out", "derived"))

    for clip_id, (row, _) in original.items():
        new_row, _ = repaired[clip_id]
        assert dict(new_row.pop("annotators")) == dict(row.pop("annotators"))
        assert new_row.pop("work_key") != row.pop("work_key")
        assert new_row == row


@both_commands
def test_videos_that_curate_holds_out_later_stay_held_out(derive) -> None:
    derive("out", "derived")
    run("curate out --set=splits.test=0.98 --set=report.previews=0")
    derive("out", "derived")

    living.curate("derived")

    assert {clip["split"] for clip in curation.selected("derived").values()} == {"test"}


@both_commands
def test_video_that_the_user_holds_out_after_curating_stays_held_out(derive) -> None:
    living.curate("out")
    correct("a", split="test")
    assert "worldreel curate" in run("publish out derived", code=1)
    derive("out", "derived")
    run(EXPORT)
    splits = json.loads(Path("to/splits.json").read_text())
    assert {clip_id for clip_id, split in splits.items() if split == "test"} == ids_of("out", "a")


def test_clips_of_a_video_stay_neighbors_in_a_repaired_dataset(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shots are joined only from neighbors."""
    monkeypatch.setattr(parts, "CLIPS_PER_PART", 1)
    derived.repair("out", "derived")
    assert shards.read_index("derived")["clip_id"].to_pylist() == shards.read_index("out")["clip_id"].to_pylist()


def write_two_videos_with_one_path() -> str:
    def clips(video: str) -> list[dict]:
        columns = {"source": "/scratch/1.mp4", "source_sha256": video}
        return [curation.row(f"{video}{n}", first_frame=49 * n, last_frame=49 * n + 48, **columns) for n in (0, 1)]

    return curation.write(Path("merged"), clips("a"), clips("b"))


def test_two_videos_with_one_path_give_two_shots() -> None:
    groups = list(shots.choose_groups(write_two_videos_with_one_path(), ClipFilter(), Counter()))
    assert [[row["clip_id"] for row in group.rows] for group in groups] == [["a0", "a1"], ["b0", "b1"]]
    assert not any(group.breaks for group in groups)


def test_look_shows_only_one_of_two_videos_with_one_path() -> None:
    folder = write_two_videos_with_one_path()
    (group,) = grouping.group_video(folder, shards.read_index(folder).to_pylist()[-1])
    assert [row["clip_id"] for row in group.rows] == ["b0", "b1"]


def test_merged_videos_with_one_path_keep_their_own_splits() -> None:
    for folder in ("one", "other"):
        rows = [curation.row(f"{folder}{n}", source=f"/{n}.mp4", source_sha256=f"{folder}{n}") for n in range(20)]
        curation.write(Path(folder), rows)
    shutil.rmtree("second")
    Path("other").rename("second")
    halves = {"splits": {"test": 0.5}}
    living.curate("second", **halves)
    living.curate("one", **halves)
    before = curation.selected("one") | curation.selected("second")

    derived.merge("one", "merged")
    living.curate("merged", **halves)

    splits = {clip_id: clip["split"] for clip_id, clip in curation.selected("merged").items()}
    assert splits == {clip_id: clip["split"] for clip_id, clip in before.items()}
