"""A repeated export or publication either equals one to a new folder, or fails and names what is outdated."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support import living, shot
from tests.support.command import terminal_output
from tests.support.published import visible_files
from worldreel.pipelines.dataset import journal
from worldreel.shared import config, shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels.pixel_filter import PixelFilter

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]

Clips = list[AnnotatedClip]
POSES = "--format=realestate10k"
SHOTS = f"{POSES} --shot"
NON_COMMERCIAL = "CC-BY-NC-4.0"


@pytest.fixture(autouse=True)
def clips(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Clips:
    """Three consecutive clips of `video.mp4`, which are stored as the dataset `out` in the working directory."""
    monkeypatch.chdir(tmp_path)
    clips = [clip.with_(licence="CC0-1.0") for clip in shot.clips(tmp_path / "video.mp4", is_small=True)]
    store(clips)
    return clips


def store(clips: Clips, dataset: str = "out") -> None:
    """Creates a dataset with a journal, or replaces its clips."""
    shutil.rmtree(f"{dataset}/shards", ignore_errors=True)
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, work_key=dataset)) for clip in clips]
    shards.write_shard(f"{dataset}/shards", "a-00", items)
    Path(dataset, "recipe.yaml").write_text("{}")
    journal.record(dataset, "started")


def remove(clips: Clips, clip_id: str, dataset: str = "out") -> None:
    """Leaves the dataset as `worldreel remove` would, which accepts only folders that `annotate` wrote."""
    store([clip for clip in clips if clip.id != clip_id], dataset)
    Path(dataset, "removed.jsonl").write_text(json.dumps({"video": clips[0].source, "clip": clip_id}))


def correct(clip_id: str, dataset: str = "out", **columns: str) -> None:
    index = shards.edit_index(f"{dataset}/shards", "a-00", {clip_id: columns})
    Path(dataset, "shards/a-00.parquet").write_bytes(index)


def with_other_cameras(clips: Clips) -> Clips:
    return [clip.with_(cameras=replace(clip.cameras, intrinsics=clip.cameras.intrinsics * 1.1)) for clip in clips]


def export(options: str = POSES, dataset: str = "out", *, to: str = "to", code: int = 0) -> str:
    return terminal_output("export", dataset, *options.split(), "--workers=1", "--to", to, code=code)


def exported_files() -> dict[str, bytes]:
    return visible_files(Path("to"))


def fresh_files(options: str = POSES, dataset: str = "out") -> dict[str, bytes]:
    export(options, dataset, to="fresh")
    return visible_files(Path("fresh"))


def listed_names() -> list[str]:
    return [entry["clip_name"] for entry in json.loads(Path("to/annotations.json").read_text())]


def exported_licence(clip_id: str) -> str:
    return json.loads(Path(f"to/exported/{clip_id}.json").read_text())["sequences"][0]["clips"][0]["licence"]


def record_as_earlier_release(*, commercial: bool = False) -> None:
    """Leaves in the export's record only the splits, and a hash of the dataset's path and the filters."""
    path = Path("to/.worldreel/export/record.json")
    record = json.loads(path.read_text())
    choice = config.digest([str(Path("out").absolute()), None, False, commercial])
    for result in record["results"].values():
        if result["facts"]:
            result["facts"] = {"choice": choice, "splits": result["facts"]["splits"]}
    path.write_text(json.dumps(record))
    journal.record("out", "exported", to=str(Path("to").absolute()))


@pytest.mark.parametrize(("clip_id", "is_old_export"), [("clip0", False), ("clip1", False), ("clip1", True)])
def test_reexport_drops_a_removed_clip_from_its_shot_even_after_the_dataset_was_moved(
    clips: Clips, clip_id: str, is_old_export: bool
) -> None:
    export(SHOTS)
    if is_old_export:
        record_as_earlier_release()
    Path("out").rename("moved")
    remove(clips, clip_id, "moved")

    export(SHOTS, "moved")

    assert exported_files() == fresh_files(SHOTS, "moved")


@pytest.mark.parametrize("clip_id", ["clip0", "clip1"])
def test_removed_clip_leaves_the_files_of_its_shot_even_if_the_source_video_is_gone(clips: Clips, clip_id: str) -> None:
    """The other clips come back with --redo, from the frames in the shards."""
    export(SHOTS)
    remove(clips, clip_id)
    Path("video.mp4").unlink()

    assert "Deleted the files of 3 clips" in export(SHOTS, code=1)
    assert not list(Path("to").rglob("clip0-3*"))
    assert listed_names() == []

    export(f"{SHOTS} --redo")
    assert exported_files() == fresh_files(f"{SHOTS} --redo")


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_text("edited")], ids=["lost", "edited"])
def test_removed_clip_leaves_the_files_of_its_shot_whatever_became_of_its_description(clips: Clips, damage) -> None:
    export(SHOTS)
    remove(clips, "clip1")
    Path("video.mp4").unlink()
    damage(Path("to/exported/clip0.json"))

    export(SHOTS, code=1)

    assert not list(Path("to").rglob("clip0-3*"))


def test_reexport_deletes_a_removed_standalone_clip_even_if_the_source_video_is_gone(clips: Clips) -> None:
    store([clips[0], clips[1].with_(cameras=replace(clips[1].cameras, degenerate="poor_fit")), clips[2]])
    export(SHOTS)
    remove(clips, "clip1")
    Path("video.mp4").unlink()

    export(SHOTS, code=1)

    assert sorted(path.stem for path in Path("to/video_clips").iterdir()) == listed_names() == ["clip0", "clip2"]


def test_reexport_after_removing_a_clip_reuses_the_files_of_the_other_clips(clips: Clips) -> None:
    export()
    remove(clips, "clip0")
    expected = fresh_files()
    Path("video.mp4").unlink()

    assert "2 already there" in export()
    assert exported_files() == expected


@pytest.mark.parametrize(("requested_id", "code"), [("clip0", 0), ("clip1", 1)])
def test_exporting_one_clip_also_applies_removals_and_licence_changes_to_the_others(
    clips: Clips, requested_id: str, code: int
) -> None:
    export()
    remove(clips, "clip1")
    correct("clip2", licence=NON_COMMERCIAL)

    export(f"{requested_id} {POSES}", code=code)

    assert not living.files_with("clip1", Path("to"))
    assert exported_licence("clip2") == NON_COMMERCIAL
    assert listed_names() == ["clip0", "clip2"]


def test_single_clip_export_is_deleted_after_its_clip_was_removed(clips: Clips) -> None:
    export("clip1")
    remove(clips, "clip1")

    export("clip1", code=1)

    assert not exported_files()


@pytest.mark.parametrize("is_old_export", [False, True])
def test_commercial_export_is_emptied_if_all_clips_become_non_commercial(clips: Clips, is_old_export: bool) -> None:
    export(f"{POSES} --commercial")
    if is_old_export:
        record_as_earlier_release(commercial=True)
    store([clip.with_(licence=NON_COMMERCIAL) for clip in clips])
    Path("out").rename("moved")

    assert "no clip can be exported" in export(f"{POSES} --commercial", "moved", code=1)
    assert not list(Path("to").rglob("clip*"))
    assert listed_names() == []


@pytest.mark.parametrize(("name", "is_old_export"), [("realestate10k", True), ("npz", False), ("control", False)])
def test_reexport_updates_captions_licences_and_splits_without_the_source_video(name: str, is_old_export: bool) -> None:
    options = f"clip0 --format={name}"
    export(options)
    if is_old_export:
        record_as_earlier_release()
    correct("clip0", caption="corrected", licence=NON_COMMERCIAL, split="test")
    expected = fresh_files(options)
    Path("video.mp4").unlink()

    export(options)

    assert exported_files() == expected


@pytest.mark.parametrize("has_record", [True, False])
def test_reexport_of_new_labels_fails_without_the_source_video_but_updates_the_licence(
    clips: Clips, has_record: bool
) -> None:
    export()
    video = exported_files()["video_clips/clip0.mp4"]
    if not has_record:
        shutil.rmtree("to/.worldreel")
    store(with_other_cameras(clips))
    correct("clip0", licence=NON_COMMERCIAL)
    Path("video.mp4").unlink()

    assert "clip0: the source video cannot be read" in export(code=1)
    assert exported_files()["video_clips/clip0.mp4"] == video
    assert exported_licence("clip0") == NON_COMMERCIAL


def test_exported_clip_stays_listed_if_its_reexport_fails(clips: Clips) -> None:
    export()
    store(with_other_cameras(clips))
    parts = shards.read_index("out")["parts"][1].as_py()
    with open("out/shards/a-00.tar", "r+b") as tar:
        tar.seek(next(part["offset"] for part in parts if part["name"].startswith("rgb")))
        tar.write(b"damage")

    assert "1 clip could not be exported" in export(code=1)
    assert listed_names() == ["clip0", "clip1", "clip2"]


def test_reexport_deletes_a_clip_that_no_longer_has_cameras(clips: Clips) -> None:
    export()
    store([clips[0].with_(cameras=None), *clips[1:]])

    export()

    assert exported_files() == fresh_files()


def test_reexport_accepts_a_dataset_that_was_deleted_and_relabeled_at_the_same_path(clips: Clips) -> None:
    living.curate("out", min_frames=5)
    export()
    shutil.rmtree("out")
    store(with_other_cameras(clips))

    export()

    assert exported_files() == fresh_files()


def test_reexport_of_a_shot_notices_new_labels_in_only_its_last_shard(clips: Clips) -> None:
    def store_with_last(clip: AnnotatedClip) -> None:
        store(clips[:-1])
        item = clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, work_key="out")
        shards.write_shard("out/shards", "b-00", [item])

    store_with_last(clips[-1])
    export(SHOTS)
    before = exported_files()
    store_with_last(with_other_cameras(clips)[-1])

    export(SHOTS)

    assert before != exported_files() == fresh_files(SHOTS)


def test_reexport_switches_to_the_original_frames_once_the_source_video_is_back() -> None:
    Path("video.mp4").rename("away")
    export(f"{POSES} --redo")
    Path("away").rename("video.mp4")

    export()

    assert exported_files() == fresh_files()


@pytest.mark.parametrize(("options", "is_old_export"), [(POSES, False), (POSES, True), ("clip0", False)])
def test_overwriting_an_export_with_labels_from_another_dataset_requires_redo(
    clips: Clips, options: str, is_old_export: bool
) -> None:
    export(options)
    if is_old_export:
        record_as_earlier_release()
    before = exported_files()
    store(with_other_cameras(clips), "other")

    for _ in range(2):  # the first attempt must not make the dataset an owner of the folder
        assert "from another dataset" in export(options, "other", code=1)
    assert exported_files() == before

    export(f"{options} --redo", "other")
    assert exported_files() == fresh_files(options, "other")


def test_another_dataset_with_the_same_labels_shares_the_folder(clips: Clips) -> None:
    export()
    store(clips[:1], "other")

    assert "also holds 2 clips" in export(POSES, "other")


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("clip0 --format=npz", "clip0 --format=npz --no-motion"),
        (POSES, "clip1 --format=vipe --size=64x48"),
        ("clip0 --size=source", "clip0"),
        ("clip0", "clip1"),
    ],
)
def test_overwriting_an_export_with_different_options_requires_redo(first: str, second: str) -> None:
    export(first)
    before = exported_files()

    assert "--redo" in export(second, code=1)
    assert exported_files() == before

    export(f"{second} --redo")
    assert exported_files() == fresh_files(second)


def test_export_detects_different_options_even_if_its_settings_file_was_deleted() -> None:
    export()
    Path("to/export.json").unlink()

    assert "other options" in export(f"{POSES} --size=64x48", code=1)


def test_single_clip_export_keeps_its_full_size_frames_if_the_source_video_is_gone() -> None:
    export("--size=source")
    before = exported_files()
    Path("video.mp4").unlink()

    assert "the source video" in export("--size=source", code=1)
    assert exported_files() == before


def test_overwriting_a_published_dataset_with_labels_from_another_requires_redo(clips: Clips) -> None:
    terminal_output("publish", "out", "to")
    before = exported_files()
    store(with_other_cameras(clips), "other")

    assert "from another dataset" in terminal_output("publish", "other", "to", code=1)
    assert exported_files() == before

    terminal_output("publish", "other", "to", "--redo")
    assert exported_files() != before


def test_republishing_accepts_new_labels_after_the_dataset_was_moved(clips: Clips) -> None:
    terminal_output("publish", "out", "to")
    Path("out").rename("moved")
    store(with_other_cameras(clips), "moved")

    terminal_output("publish", "moved", "to")

    assert shards.read_index("to")["work_key"].to_pylist() == ["moved"] * 3


def test_republishing_succeeds_after_all_published_clips_were_removed_from_the_dataset(clips: Clips) -> None:
    store(clips[:1])
    terminal_output("publish", "out", "to")
    remove([clips[0], clips[1].with_(source="new.mp4")], "clip0")

    terminal_output("publish", "out", "to")

    assert living.ids_in_tars(Path("to")) == {"clip1"}


def test_commercial_publication_is_emptied_if_all_clips_become_non_commercial(clips: Clips) -> None:
    terminal_output("publish", "out", "to", "--commercial")
    store([clip.with_(licence=NON_COMMERCIAL) for clip in clips])

    terminal_output("publish", "out", "to", "--commercial", code=1)

    assert not exported_files()


def test_failed_publish_reports_the_tar_that_still_holds_a_removed_clip(clips: Clips) -> None:
    """The tar cannot be written again, because it is truncated."""
    terminal_output("publish", "out", "to")
    remove(clips, "clip0")
    Path("to/README.md").write_text("edited")
    (tar,) = Path("to/shards").glob("*.tar")
    tar.write_bytes(tar.read_bytes()[: tar.stat().st_size // 2])

    printed = terminal_output("publish", "out", "to", code=1)

    assert tar.name in printed
    assert tar.exists()
    assert "Deleted the files" not in printed


def test_repeated_audit_deletes_its_repaired_copy_of_a_clip_removed_from_the_dataset(clips: Clips) -> None:
    audit = ("evaluate", "audit", "out", "report", "--repair=to", "--sample=1", "--workers=1")
    terminal_output(*audit)
    (sampled_id,) = living.ids_in_tars(Path("to"))
    remove(clips, sampled_id)

    terminal_output(*audit)

    assert sampled_id not in living.ids_in_tars(Path("to"))


def test_published_clips_are_not_deleted_if_another_dataset_calls_them_non_commercial(clips: Clips) -> None:
    terminal_output("publish", "out", "to", "--commercial")
    before = exported_files()
    store([clip.with_(licence=NON_COMMERCIAL) for clip in clips], "other")

    terminal_output("publish", "other", "to", "--commercial", code=1)

    assert exported_files() == before


def test_redo_from_an_overlapping_dataset_keeps_the_other_clips_of_a_legacy_export(clips: Clips) -> None:
    """The export was made by an earlier release, from a dataset that has one more video than the second one."""
    store([clips[0], clips[1].with_(source="other.mp4")])
    export()
    record_as_earlier_release()
    store(clips[:1], "other")
    journal.record("other", "exported", to=str(Path("to").absolute()))

    export(f"{POSES} --redo", "other")

    assert Path("to/video_clips/clip1.mp4").exists()


def test_updating_a_legacy_export_deletes_a_clip_that_the_moved_dataset_no_longer_has(clips: Clips) -> None:
    export()
    record_as_earlier_release()
    Path("out").rename("moved")
    store(clips[:2], "moved")

    export(POSES, "moved")

    assert exported_files() == fresh_files(POSES, "moved")


def test_reexport_keeps_its_files_if_labeling_has_failed_for_every_clip(clips: Clips) -> None:
    export()
    before = exported_files()
    for clip in clips:
        correct(clip.id, status="failed")

    assert "it has none" in export(code=1)
    assert exported_files() == before


@pytest.mark.parametrize("options", [POSES, SHOTS, f"clip2 {SHOTS}"])
def test_reexport_applies_a_stricter_filter_at_once(options: str) -> None:
    correct("clip0", licence=NON_COMMERCIAL)
    export(options)

    assert "Deleted the files of 1 clip" in export(f"{options} --commercial")
    assert exported_files() == fresh_files(f"{options} --commercial")


def test_single_shot_export_is_deleted_if_the_clip_that_named_it_was_removed(clips: Clips) -> None:
    export("clip1 --shot")
    remove(clips, "clip1")

    export("clip1 --shot", code=1)

    assert not exported_files()


@pytest.mark.parametrize("removed_id", ["clip0", "clip1"])
def test_reexport_of_a_single_shot_drops_a_clip_that_was_removed_from_the_dataset(
    clips: Clips, removed_id: str
) -> None:
    export("clip2 --shot")
    remove(clips, removed_id)

    export("clip2 --shot")

    assert exported_files() == fresh_files("clip2 --shot")


def test_reexport_of_a_single_shot_drops_a_removed_clip_even_if_the_video_is_gone(clips: Clips) -> None:
    options = "clip2 --shot --size=source"
    export(options)
    remove(clips, "clip0")
    Path("video.mp4").unlink()

    assert "the source video cannot be read" in export(options, code=1)
    assert not exported_files()
    assert "its source cannot be read again" in export(f"{options} --redo")
    assert exported_files() == fresh_files(f"{options} --redo")


def test_reexport_of_a_single_shot_fails_while_an_edited_file_shows_a_removed_clip(clips: Clips) -> None:
    export("clip2 --shot")
    remove(clips, "clip0")
    Path("to/images/00014.png").write_text("edited")

    assert "still shows a removed clip" in export("clip2 --shot", code=1)


def test_export_fails_if_the_lists_cannot_name_a_clip_of_another_dataset(clips: Clips) -> None:
    export()
    Path("to/annotations.json").unlink()
    Path("to/exported/clip1.json").unlink()
    store([clips[0].with_(id="other")], "second")

    assert "no list can name its clips" in export(POSES, "second", code=1)
    export()
    assert listed_names() == ["clip0", "clip1", "clip2", "other"]


@pytest.mark.parametrize("command", [f"export out {POSES} --to=to", "publish out to"])
def test_a_command_asks_to_be_repeated_if_a_removal_replaces_the_shard_that_it_reads(
    clips: Clips, command: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    record_event = journal.record

    def remove_meanwhile(*arguments: Any, **facts: Any) -> None:
        record_event(*arguments, **facts)
        items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in clips[1:]]
        shutil.rmtree("out/shards")
        shards.write_shard("out/shards", "b-00", items)

    with monkeypatch.context() as patch:
        patch.setattr(journal, "record", remove_meanwhile)
        printed = terminal_output(*command.split(), "--workers=1", code=1)

    assert "Repeat this command once that one has ended" in " ".join(printed.split())
    terminal_output(*command.split(), "--workers=1")


def test_reexport_applies_a_changed_pixel_filter_of_the_curation() -> None:
    options = "clip0 --kept --format=npz --no-motion --size=stored"
    living.curate("out", min_frames=5)
    export(options)
    before = exported_files()
    living.curate("out", min_frames=5, pixels=PixelFilter(edge_px=30))

    export(options)

    assert before != exported_files() == fresh_files(options)


def test_reexport_fails_and_keeps_its_files_if_a_shard_of_the_dataset_is_missing(clips: Clips) -> None:
    store(clips[:1])
    item = (clips[1].id, shards.encode(clips[1], shards.Store()), shards.index_row(clips[1]))
    shards.write_shard("out/shards", "b-00", [item])
    living.correct_index(Path("out"), "b-00", {"clip1": {"caption": "a room"}})  # this gives the folder a record
    export()
    before = exported_files()
    Path("out/shards/b-00.tar").unlink()

    assert "clip1: a shard or its index is missing" in export(code=1)
    assert exported_files() == before


def test_exported_shot_is_not_shortened_because_labeling_its_last_clip_has_failed() -> None:
    export(SHOTS)
    before = exported_files()
    correct("clip2", status="failed")

    assert "its replacement has failed" in export(SHOTS, code=1)
    assert exported_files() == before


def test_audit_does_not_overwrite_a_repaired_tar_that_has_lost_its_index() -> None:
    audit = ("evaluate", "audit", "out", "report", "--repair=to", "--sample=1", "--workers=1")
    terminal_output(*audit)
    (clip_id,) = living.ids_in_tars(Path("to"))
    next(Path("to/shards").glob("*.parquet")).unlink()
    living.flip_bit(Path("out"), clip_id)

    assert "parquet: is missing" in terminal_output(*audit, code=1)
    assert living.ids_in_tars(Path("to")) == {clip_id}


def test_removed_clip_leaves_the_files_of_its_shot_even_if_another_clip_is_damaged(clips: Clips) -> None:
    export(SHOTS)
    remove(clips, "clip1")
    living.flip_bit(Path("out"), "clip2", "rgb.mp4")

    assert "Deleted the files of 3 clips" in export(SHOTS, code=1)
    assert not list(Path("to").rglob("clip0-3*"))
