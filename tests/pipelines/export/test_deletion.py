"""A clip leaves an export or a publication only for a good reason, and a removed clip always leaves it."""

import json
import os
import shutil
import tarfile
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.support import living
from tests.support.command import terminal_output
from tests.support.published import visible_files
from tests.support.workers import quick
from tests.support.workers.threads import failing, run_annotate
from worldreel.curate.report import gallery
from worldreel.pipelines.evaluate.audit import repaired
from worldreel.pipelines.evaluate.audit import worker as audit_worker
from worldreel.pipelines.evaluate.audit.diagnose import AuditResult
from worldreel.pipelines.evaluate.audit.parts import AuditPart
from worldreel.pipelines.evaluate.audit.run import audit
from worldreel.shared import shards

EXPORT = "export out --to=to --format=realestate10k --size=stored --workers=1"
PUBLISH = "publish out to"
AUDIT = "evaluate audit out report --repair=to --workers=1"
RECUT = quick.recipe().changed(cut=quick.recipe().cut.changed(height=32))

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]
both_commands = pytest.mark.parametrize("command", [EXPORT, PUBLISH], ids=["export", "publish"])


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("deletion")
    living.put(root / "work/in", a=0, b=1)
    run_annotate(root / "work/in", root / "work/out")
    shutil.copytree(root / "work", root / "saved")
    return root


@pytest.fixture(autouse=True)
def work(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Enters a folder with the videos `a` and `b` in `in`, and their four clips in the dataset `out`."""
    shutil.rmtree(root / "work")
    monkeypatch.chdir(shutil.copytree(root / "saved", root / "work"))


@pytest.fixture(autouse=True)
def lenient_audit(monkeypatch: pytest.MonkeyPatch) -> None:
    """The labels of these clips are placeholders, so the audit is made to accept them."""
    monkeypatch.setattr(audit_worker, "examine", lambda _: AuditResult(verdict="sound"))
    monkeypatch.setattr(gallery, "build_cards", lambda *_: [])


def run(line: str, code: int = 0) -> str:
    return terminal_output(*line.split(), code=code)


def labeled_ids(video: str = "") -> set[str]:
    rows = shards.read_index("out").to_pylist()
    return {row["clip_id"] for row in rows if row["status"] == "annotated" and row["source"].endswith(f"{video}.mp4")}


def copied_ids() -> set[str]:
    return living.ids_in_tars(Path("to")) | {path.stem for path in Path("to").glob("video_clips/*")}


def listed_ids() -> set[str]:
    return {entry["clip_name"] for entry in json.loads(Path("to/annotations.json").read_text())}


def forget_fact(name: str) -> None:
    """Takes a fact that earlier releases did not store out of the copy's record."""
    (record_file,) = Path("to/.worldreel").glob("*/record.json")
    record = json.loads(record_file.read_text())
    for result in record["results"].values():
        result["facts"].pop(name, None)
    record_file.write_text(json.dumps(record))


def set_licences(licence: str) -> None:
    (index,) = Path("out/shards").glob("*.parquet")
    living.correct_index(Path("out"), index.stem, {clip_id: {"licence": licence} for clip_id in labeled_ids()})


def rebuild(*recipe, **options) -> None:
    shutil.rmtree("out")
    run_annotate("in", "out", *recipe, **options)


@pytest.mark.parametrize("seeds", [{"a": 2, "b": 3}, {"a": 2}], ids=["unrelated", "one video in common"])
def test_batches_that_are_labeled_in_one_scratch_folder_all_stay_in_the_export(seeds: dict[str, int]) -> None:
    """The videos of the second batch even have the paths of the first."""
    run(EXPORT)
    first_batch = labeled_ids()
    living.put("in", **seeds)
    rebuild()

    assert "--redo" not in run(EXPORT)
    run(f"{EXPORT} --redo")

    assert copied_ids() == first_batch | labeled_ids()

    run("remove out in/a.mp4")
    run(f"{EXPORT} --redo")
    assert copied_ids() == first_batch | labeled_ids()


def test_export_that_recorded_no_video_hashes_asks_for_redo_if_only_the_paths_match() -> None:
    run(EXPORT)
    first_batch = labeled_ids()
    forget_fact("video")
    rebuild(RECUT)

    assert "--redo" in run(EXPORT, code=1)
    assert copied_ids() == first_batch | labeled_ids()

    run(f"{EXPORT} --redo")
    assert copied_ids() == labeled_ids()


def test_publishing_another_batch_from_the_same_path_needs_redo() -> None:
    run(PUBLISH)
    first_batch = labeled_ids()
    living.put("in", a=2)
    rebuild()

    assert "--redo" in run(PUBLISH, code=1)
    assert copied_ids() == first_batch

    assert "Deleted the files of 2 clips" in run(f"{PUBLISH} --redo")
    assert copied_ids() == labeled_ids()


@both_commands
def test_dataset_that_was_rebuilt_with_other_cuts_replaces_its_clips_and_names_them(command: str) -> None:
    run(command)
    old_ids = labeled_ids()
    rebuild(RECUT)

    printed = run(command)

    assert copied_ids() == labeled_ids()
    assert old_ids <= set(printed.split())


@both_commands
def test_clips_of_a_changed_video_replace_its_earlier_clips(command: str) -> None:
    run(command)
    living.put("in", a=2)
    run_annotate("in", "out", changed="replace")

    run(command)

    assert copied_ids() == labeled_ids()


@both_commands
@pytest.mark.parametrize("recipe", [quick.recipe(), RECUT], ids=["same cuts", "other cuts"])
def test_clip_stays_if_labeling_it_has_failed_in_a_rebuilt_dataset(command: str, recipe) -> None:
    run(command)
    old_ids = labeled_ids("a")
    rebuild(recipe, start_pool=failing(recipe, "annotate", 1))

    assert "its replacement has failed" in run(command, code=1)
    assert old_ids <= copied_ids()


@both_commands
def test_clip_stays_if_its_replacement_is_damaged(command: str) -> None:
    run(command)
    old_ids = labeled_ids("a")
    run_annotate("in", "out", RECUT, redo=True)
    living.flip_bit(Path("out"), min(labeled_ids("a")), "rgb.mp4")

    run(command, code=1)

    assert old_ids <= copied_ids()
    assert command == EXPORT or copied_ids().isdisjoint(labeled_ids())


@both_commands
def test_older_backup_of_the_dataset_does_not_delete_the_clips_of_later_videos(command: str, root: Path) -> None:
    living.put("in", c=2)
    run_annotate("in", "out")
    run(command)
    all_ids = labeled_ids()
    shutil.rmtree("out")
    shutil.copytree(root / "saved/out", "out")

    assert "--redo" in run(command, code=1)
    assert copied_ids() == all_ids

    later_ids = all_ids - labeled_ids()
    run("remove out in/a.mp4")
    run(command, code=1)
    assert later_ids <= copied_ids()


@both_commands
def test_lost_index_is_not_taken_for_a_licence_that_fails_the_filter(command: str) -> None:
    set_licences("CC0-1.0")
    run(f"{command} --commercial")
    next(Path("out/shards").glob("*.parquet")).unlink()

    run(f"{command} --commercial", code=1)

    assert copied_ids() == labeled_ids()


def test_removed_video_leaves_the_export_although_it_was_cut_again_in_between() -> None:
    run(EXPORT)
    other_ids = labeled_ids("b")
    run_annotate("in", "out", RECUT, redo=True)
    run("remove out in/a.mp4")
    requested_id = min(labeled_ids())

    run(f"{EXPORT} {requested_id}")

    assert copied_ids() == {*other_ids, requested_id}


@pytest.mark.parametrize("edit", ["{}\n", "{} my note", "[]"], ids=["line added", "no JSON", "other JSON"])
def test_edited_description_costs_only_its_own_clip(edit: str) -> None:
    run(EXPORT)
    edited_id, removed_id, *other_ids = sorted(labeled_ids())
    description = Path(f"to/exported/{edited_id}.json")
    edited_text = edit.format(description.read_text())
    description.write_text(edited_text)
    run(f"remove out {removed_id}")
    living.curate("out")  # the new splits change every description

    assert "1 clip could not be exported" in run(EXPORT, code=1)

    assert copied_ids() == listed_ids() == {edited_id, *other_ids}
    assert json.loads(Path("to/splits.json").read_text()).keys() == set(other_ids)
    assert description.read_text() == edited_text


@pytest.mark.parametrize("damaged_file", ["to/annotations.json", "to/export.json", "out/shards/*.parquet"])
def test_removed_clip_leaves_an_export_whose_update_is_refused(damaged_file: str) -> None:
    run(EXPORT)
    run("remove out in/a.mp4")
    remaining_ids = labeled_ids()
    next(Path().glob(damaged_file)).write_text("damaged")

    assert "Deleted the files of 2 clips" in run(EXPORT, code=1)
    assert copied_ids() == remaining_ids


def test_edited_file_of_a_removed_clip_is_reported_instead_of_being_deleted() -> None:
    run(EXPORT)
    video = Path(f"to/video_clips/{min(labeled_ids())}.mp4")
    video.write_bytes(video.read_bytes() + b"edit")
    run(f"remove out {video.stem}")

    assert str(video) in run(EXPORT, code=1)
    assert video.exists()


@both_commands
def test_clips_of_a_lost_shard_stay_if_their_video_cannot_be_labeled_again(command: str) -> None:
    run(command)
    old_ids = labeled_ids()
    next(Path("out/shards").glob("*.tar")).unlink()
    run_annotate("in", "out", start_pool=failing(quick.recipe(), "cut"))

    run(command, code=1)

    assert copied_ids() == old_ids != labeled_ids()


def interrupt_rebuilding() -> None:
    rebuild(RECUT)
    progress = Path("out/progress.json")
    progress.write_text(json.dumps(json.loads(progress.read_text()) | {"complete": False}))


def rebuild_from_a_time_range() -> None:
    Path("in/metadata.csv").write_text("video,start,end\na.mp4,0,0.7\nb.mp4,,\n")
    rebuild()


def rebuild_and_skip_a_video() -> None:
    quick.video(Path("in/c.mp4"), 5, frames=20)
    rebuild(RECUT.changed(cut=RECUT.cut.changed(frames=13, min_frames=13)))


def rebuild_and_remove_each_clip_of_a_video() -> None:
    rebuild(RECUT)
    run(f"remove out {' '.join(labeled_ids('a'))}")


def recut_and_lose_a_video() -> None:
    run_annotate("in", "out", RECUT, redo=True)
    Path("in/a.mp4").unlink()


@pytest.mark.parametrize(
    "change",
    [
        interrupt_rebuilding,
        rebuild_from_a_time_range,
        rebuild_and_skip_a_video,
        rebuild_and_remove_each_clip_of_a_video,
        recut_and_lose_a_video,
    ],
)
def test_clips_without_a_full_replacement_are_reported_and_deleted_only_with_redo(change) -> None:
    command = f"{EXPORT} --size=source"
    run(command)
    old_ids = labeled_ids("a")
    change()

    assert min(old_ids) in run(command, code=1)
    assert old_ids <= copied_ids()

    run(f"{command} --redo")
    assert copied_ids() == labeled_ids()


def test_clips_stay_if_the_dataset_still_has_a_video_whose_hash_was_logged_as_removed() -> None:
    run(EXPORT)
    other_ids = labeled_ids("b")
    shutil.copy("in/b.mp4", "in/a.mp4")
    for _ in range(2):
        run("remove out in/a.mp4")

    run(f"{EXPORT} {min(other_ids)}")

    assert copied_ids() == other_ids


@pytest.mark.parametrize(("is_earlier", "seeds"), [(False, {"a": 2, "b": 3}), (True, {"a": 2})])
def test_audit_replaces_the_repaired_clips_of_changed_videos(is_earlier: bool, seeds) -> None:
    run(AUDIT)
    if is_earlier:
        forget_fact("dataset")
    living.put("in", **seeds)
    run_annotate("in", "out", changed="replace")

    run(AUDIT)

    assert copied_ids() == labeled_ids()


def test_published_tar_is_protected_although_its_index_is_lost() -> None:
    run(PUBLISH)
    next(Path("to/shards").glob("*.parquet")).unlink()
    living.flip_bit(Path("out"), min(labeled_ids()))

    run(PUBLISH, code=1)

    assert copied_ids() == labeled_ids()


def test_earlier_cut_of_a_time_range_is_deleted_if_its_new_clip_was_removed() -> None:
    Path("in/metadata.csv").write_text("video,start,end\na.mp4,0,0.65\na.mp4,0.6,\nb.mp4,,\n")
    rebuild()
    run(EXPORT)
    run_annotate("in", "out", RECUT, redo=True)
    run(f"remove out {min(labeled_ids('a'))}")

    run(EXPORT)

    assert copied_ids() == labeled_ids()


def test_clips_are_deleted_if_relabeling_with_redo_has_skipped_their_video() -> None:
    run(EXPORT)
    quick.video(Path("in/c.mp4"), 5, frames=20)
    run_annotate("in", "out", RECUT.changed(cut=RECUT.cut.changed(frames=13, min_frames=13)), redo=True)

    run(EXPORT)

    assert copied_ids() == labeled_ids("c")


def test_new_cuts_replace_an_export_that_never_had_the_source_videos() -> None:
    for recipe in (quick.recipe(), RECUT):
        run_annotate("in", "out", recipe, redo=True)
        Path("in").rename("away")
        run(f"{EXPORT} --size=source")
        Path("away").rename("in")

    assert copied_ids() == labeled_ids()


def test_audit_keeps_its_copy_of_a_damaged_clip_and_updates_the_others() -> None:
    run(AUDIT)
    removed_id, *damaged_ids, _ = sorted(labeled_ids())
    run(f"remove out {removed_id}")
    living.put("in", c=2)
    set_licences("MIT")
    old_ids = labeled_ids()
    run_annotate("in", "out")
    for clip_id in damaged_ids:
        living.flip_bit(Path("out"), clip_id)

    printed = run(AUDIT, code=1)

    assert "Deleted the files of 1 clip " in printed
    assert "earlier copy of 2 clips" in printed
    repaired_files = visible_files(Path("to"))
    assert "earlier copy of 2 clips" in run(AUDIT, code=1)
    assert visible_files(Path("to")) == repaired_files
    assert copied_ids() == living.contents(Path("to")).keys() == labeled_ids()
    assert {clip.licence for clip in shards.read_clips("to") if clip.id in old_ids} == {"MIT"}


def test_audit_examines_a_damaged_clip_once_its_tar_is_restored() -> None:
    living.flip_bit(Path("out"), min(labeled_ids()))
    assert "1 clip could not be read" in run(AUDIT)
    living.flip_bit(Path("out"), min(labeled_ids()))

    assert "4 sound" in run(AUDIT)
    assert copied_ids() == labeled_ids()


def read_published_members() -> dict[str, bytes]:
    (path,) = Path("to/shards").glob("clips-0*.tar")
    with tarfile.open(path) as tar:
        return {member.name: tar.extractfile(member).read() for member in tar}


def test_removed_clip_leaves_a_publication_whose_update_is_refused() -> None:
    run(PUBLISH)
    removed_id = min(labeled_ids())
    other_members = {name: data for name, data in read_published_members().items() if removed_id not in name}
    run(f"remove out {removed_id}")
    Path("to/README.md").write_text("edited")

    printed = run(PUBLISH, code=1)

    assert removed_id in printed
    assert "README.md: still counts" in printed
    assert read_published_members() == other_members
    assert not Path("to/previews.jpg").exists()
    assert Path("to/README.md").read_text() == "edited"

    Path("to/README.md").unlink()
    run(PUBLISH)
    run("publish out fresh/to")
    assert visible_files(Path("to")) == visible_files(Path("fresh/to"))


def test_truncated_published_tar_without_an_index_is_replaced_only_from_an_intact_dataset() -> None:
    run(PUBLISH)
    (tar,) = Path("to/shards").glob("*.tar")
    os.truncate(tar, shards.read_index("to").to_pylist()[-1]["parts"][0]["offset"] + 1)
    tar.with_suffix(".parquet").unlink()
    living.flip_bit(Path("out"), min(labeled_ids()))

    assert "--redo" in run(PUBLISH, code=1)
    assert tar.exists()

    living.flip_bit(Path("out"), min(labeled_ids()))
    run(PUBLISH)
    assert copied_ids() == labeled_ids()


def test_publish_with_redo_reports_the_deleted_clips_of_a_shard_with_a_damaged_index() -> None:
    run(PUBLISH)
    next(Path("to/shards").glob("*.parquet")).write_text("damaged")
    run("remove out in/a.mp4")

    assert "Deleted the files of 2 clips" in run(f"{PUBLISH} --redo")


def test_removal_of_one_clip_does_not_cost_the_other_if_a_later_video_at_its_path_is_skipped() -> None:
    run(EXPORT)
    removed_id, other_id = sorted(labeled_ids("a"))
    run(f"remove out {removed_id}")
    living.put("in", a=2)
    run_annotate("in", "out", changed="replace")
    quick.video(Path("in/c.mp4"), 5, frames=20)
    run_annotate("in", "out", RECUT.changed(cut=RECUT.cut.changed(frames=13, min_frames=13)), redo=True)

    assert other_id in run(EXPORT, code=1)
    assert copied_ids() == labeled_ids() | {other_id}


def test_refused_publish_deletes_the_earlier_cuts_of_a_removed_video() -> None:
    run(PUBLISH)
    other_ids = labeled_ids("b")
    run_annotate("in", "out", RECUT, redo=True)
    run("remove out in/a.mp4")
    Path("to/README.md").write_text("edited")

    run(PUBLISH, code=1)

    assert copied_ids() == other_ids


def test_refused_publish_deletes_previews_whose_clips_were_not_recorded() -> None:
    run(PUBLISH)
    forget_fact("previewed")
    run("remove out in/a.mp4")
    Path("to/README.md").write_text("edited")

    assert "previews.jpg" in run(PUBLISH, code=1)
    assert not Path("to/previews.jpg").exists()


def test_refused_publish_of_another_dataset_does_not_apply_its_removals() -> None:
    run(PUBLISH)
    before = visible_files(Path("to"))
    run_annotate("in", "other")
    run("remove other in/a.mp4")
    Path("to/README.md").write_text("edited")

    run("publish other to", code=1)

    assert visible_files(Path("to")).keys() == before.keys()


def test_refused_audit_deletes_a_removed_clip_from_the_shards_of_an_interrupted_one() -> None:
    run(AUDIT)
    set_licences("MIT")
    with patch.object(repaired, "sort_out", side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        audit("out", "report", repair="to", workers=1)
    run("remove out in/a.mp4")
    Path("report/report/index.html").write_text("edited")

    run(AUDIT, code=1)

    assert copied_ids() == labeled_ids()


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("damaged")], ids=["lost", "corrupt"])
def test_audit_leaves_a_repaired_tar_without_an_intact_index_alone_and_gives_a_remedy(damage) -> None:
    run(AUDIT)
    (tar,) = Path("to/shards").glob("*.tar")
    damage(tar.with_suffix(".parquet"))
    run("remove out in/a.mp4")

    printed = run(AUDIT, code=1)

    assert tar.name in printed
    assert "move its shard" in printed
    assert list(Path("to/shards").glob("*.tar")) == [tar]

    tar.unlink()
    run(AUDIT)
    assert copied_ids() == labeled_ids()


@pytest.mark.parametrize("knows_dataset", [True, False])
def test_refused_audit_deletes_or_reports_the_earlier_cuts_of_a_removed_video(knows_dataset: bool) -> None:
    run(AUDIT)
    kept_ids = labeled_ids("b") if knows_dataset else labeled_ids()
    if not knows_dataset:  # earlier releases recorded neither the dataset nor the content of its videos
        forget_fact("dataset")
        (index,) = Path("to/shards").glob("*.parquet")
        changes = {clip_id: {"source_sha256": None} for clip_id in labeled_ids()}
        index.write_bytes(shards.edit_index(index.parent, index.stem, changes))
    run_annotate("in", "out", RECUT, redo=True)
    run("remove out in/a.mp4")
    Path("report/report/index.html").write_text("edited")

    printed = run(AUDIT, code=1)

    assert copied_ids() == kept_ids
    assert ("may still hold removed clips" in printed) != knows_dataset


def test_refused_publish_only_reports_other_cuts_of_a_removed_video_if_their_dataset_is_unknown() -> None:
    run(PUBLISH)
    forget_fact("dataset")
    run_annotate("in", "other", RECUT)
    run("remove other in/a.mp4")
    Path("to/README.md").write_text("edited")

    printed = run("publish other to", code=1)

    assert copied_ids() == labeled_ids()
    assert "may still hold removed clips" in printed


def test_publication_is_not_emptied_by_a_dataset_elsewhere_that_has_removed_all_its_clips() -> None:
    run(PUBLISH)
    run_annotate("in", "other")
    run("remove other in/a.mp4 in/b.mp4")

    assert "may still hold removed clips" in run("publish other to", code=1)
    assert copied_ids() == labeled_ids()


def test_restored_clip_is_repaired_once_although_an_old_report_calls_it_unreadable() -> None:
    def keep_fingerprint(part: AuditPart, names: list[str]) -> AuditPart:  # as earlier releases did
        return replace(part, unreadable=names)

    run(AUDIT)
    set_licences("MIT")
    living.flip_bit(Path("out"), min(labeled_ids()))
    with patch.object(AuditPart, "with_unreadable", keep_fingerprint):
        audit("out", "report", workers=1)
    living.flip_bit(Path("out"), min(labeled_ids()))

    run(AUDIT)

    assert sorted(shards.read_index("to")["clip_id"].to_pylist()) == sorted(labeled_ids())
