"""Every consumer of a curated dataset gets what `curate` kept, and none gets what the user dropped."""

import json
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.pipelines.export.test_updates import (  # noqa: F401
    POSES,
    SHOTS,
    Clips,
    clips,
    correct,
    export,
    exported_files,
    listed_names,
    store,
)
from tests.support import derived, living
from tests.support.command import terminal_output
from worldreel import read_clip, read_clips, read_shots
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import selection

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]

FAILED = {"degenerate": "poor_fit", "score.is_poor_fit": 1.0}


def curate(*dropped_ids: str, dataset: str = "out") -> None:
    Path("drop.txt").write_text("\n".join(dropped_ids))
    drop_list = str(Path("drop.txt").absolute()) if dropped_ids else None
    living.curate(dataset, min_frames=5, duplicates=None, drop_list=drop_list)


def fail_one_and_drop_another() -> None:
    """Lets `curate` keep `clip0`, reject the labels of `clip1`, and drop `clip2` by the user's list."""
    correct("clip1", **FAILED)
    curate("clip2")


def add_clip(clips: Clips) -> None:  # noqa: F811
    clip = clips[0].with_(id="later", source="later.mp4")
    shards.write_shard("out/shards", "b-00", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))])


def copied_ids() -> set[str]:
    described = (json.loads(path.read_text()) for path in Path("to").glob("exported/*.json"))
    sequences = [sequence for description in described for sequence in description["sequences"]]
    assert {sequence["name"] for sequence in sequences} == {path.stem for path in Path("to").glob("video_clips/*")}
    return living.ids_in_tars(Path("to")) | {clip["clip_id"] for sequence in sequences for clip in sequence["clips"]}


def run_export(options: str = "", code: int = 0) -> str:
    return export(f"{POSES} {options}", code=code)


def run_shot_export(options: str = "", code: int = 0) -> str:
    return export(f"{SHOTS} {options}", code=code)


def run_tar_export(options: str = "", code: int = 0) -> str:
    return export(f"{POSES} {options}", "out/shards/a-00.tar", code=code)


def run_publish(options: str = "", code: int = 0) -> str:
    return terminal_output("publish", "out", "to", *options.split(), code=code)


Command = Callable[..., str]
both_commands = pytest.mark.parametrize("run", [run_export, run_publish])


@pytest.mark.parametrize("run", [run_export, run_shot_export, run_tar_export, run_publish])
def test_copy_follows_the_selection_and_all_adds_only_the_clips_with_failed_labels(run: Command) -> None:
    run()
    assert copied_ids() == {"clip0", "clip1", "clip2"}
    fail_one_and_drop_another()

    assert "add `--all`" in run()
    assert copied_ids() == {"clip0"}

    assert "Left out 1 clip: dropped by a filter" in run("--all")
    assert copied_ids() == {"clip0", "clip1"}


def test_read_shots_follows_the_selection() -> None:
    def read_shot_ids(**options: bool) -> list[str]:
        return [clip.id for shot in read_shots("out", **options) for clip in shot.clips(())]

    correct("clip1", **FAILED)
    curate("clip0")

    assert read_shot_ids() == ["clip2"]
    assert read_shot_ids(kept=False) == ["clip1", "clip2"]


def read_ids(out: str = "out", **options: object) -> list[str]:
    return [clip.id for clip in read_clips(out, labels=[], **options)]


def test_read_clips_and_read_clip_follow_the_selection() -> None:
    fail_one_and_drop_another()

    assert read_ids() == ["clip0"]
    assert read_ids(kept=False) == ["clip0", "clip1"]
    with pytest.raises(InputError, match=r"was not kept .* pass kept=False"):
        read_clip("out", "clip1")
    assert read_clip("out", "clip1", kept=False).id == "clip1"


def test_read_clips_goes_on_after_a_correction_with_the_verdicts_that_hold(caplog: pytest.LogCaptureFixture) -> None:
    living.correct_index(Path("out"), "a-00", {"clip0": {"caption": "a hall"}})  # this gives the folder a record
    curate("clip2")
    living.correct_index(Path("out"), "a-00", {"clip0": {"caption": "a room"}, "clip1": {"work_key": "relabeled"}})

    assert read_ids() == read_ids(kept=False) == read_ids("out/shards/a-00.tar") == ["clip0"]
    assert read_clip("out", "clip0").caption == "a room"
    assert "is out of date" in caplog.text
    for options in ({"kept": True}, {"split": "train"}):
        with pytest.raises(InputError, match="is out of date"):
            read_ids(**options)


def test_read_clips_does_not_go_on_if_a_correction_may_break_the_rule_for_licences() -> None:
    living.correct_index(Path("out"), "a-00", {"clip0": {"caption": "a hall"}})
    options = ("min_frames=5", "duplicates=null", "report.previews=0", "licences.allowed=[cc0*]")
    terminal_output("curate", "out", *(f"--set={option}" for option in options))
    living.correct_index(Path("out"), "a-00", {"clip0": {"licence": "all rights reserved"}})

    with pytest.raises(InputError, match="is out of date"):
        read_ids()


def test_read_clips_does_not_go_on_if_a_correction_may_break_a_filter_on_scores() -> None:
    living.correct_index(Path("out"), "a-00", {"clip0": {"caption": "a hall"}})
    options = ("min_frames=5", "duplicates=null", "report.previews=0", "checks.image.upscale.fail_above=50")
    terminal_output("curate", "out", *(f"--set={option}" for option in options))
    living.correct_index(Path("out"), "a-00", {"clip0": {"caption": "a room"}})

    with pytest.raises(InputError, match="is out of date"):
        read_ids()


@both_commands
def test_held_out_footage_leaves_the_training_split_of_an_uncurated_folder(run: Command, clips: Clips, caplog) -> None:  # noqa: F811
    add_clip(clips)
    for clip_id in ("clip0", "clip1", "clip2"):
        correct(clip_id, source_sha256="same")
    index = shards.edit_index("out/shards", "b-00", {"later": {"source_sha256": "same"}})
    Path("out/shards/b-00.parquet").write_bytes(index)
    shutil.copy("video.mp4", "later.mp4")
    run()
    assert "later" in copied_ids()

    correct("clip0", split="test")

    assert "Left out 1 clip: found to show held-out footage" in run()
    assert copied_ids() == {"clip0", "clip1", "clip2"}
    assert read_ids(split="train") == ["clip1", "clip2"]
    assert "left out 1 training clip with held-out footage" in caplog.text


def test_repair_takes_the_clips_with_failed_labels_but_not_the_dropped_ones() -> None:
    derived.repair("out", "to")
    fail_one_and_drop_another()

    derived.repair("out", "to")

    assert copied_ids() == {"clip0", "clip1"}


def curate_as_earlier_release() -> None:
    fail_one_and_drop_another()
    schema = selection.read_schema("out")
    schema = schema.remove(schema.get_field_index("allowed"))
    selection.write_selection("out", [selection.read_selection("out", schema.names)], schema)


@pytest.mark.parametrize(
    "command", [f"export out --to to --all {POSES}", "publish out to --all", "evaluate audit out audit --repair to"]
)
def test_old_selection_that_cannot_tell_failed_from_dropped_clips_deletes_neither(command: str) -> None:
    terminal_output(*command.split(), "--workers=1")
    curate_as_earlier_release()

    assert "does not tell the clips" in terminal_output(*command.split(), "--workers=1", code=1)
    assert copied_ids() == {"clip0", "clip1", "clip2"}


def test_reader_of_an_old_selection_is_told_how_to_get_the_failed_clips(caplog: pytest.LogCaptureFixture) -> None:
    curate_as_earlier_release()

    assert "clip2" not in [clip.id for clip in read_clips("out", kept=False)]
    assert "does not tell the clips" in caplog.text


@both_commands
@pytest.mark.parametrize("option", ["", "--all"])
def test_clip_that_curate_has_not_judged_is_left_out_and_reported(run: Command, option: str, clips: Clips) -> None:  # noqa: F811
    curate()
    add_clip(clips)

    printed = run(option)

    assert "Left out 1 clip: labeled after the last `worldreel curate`" in printed
    assert copied_ids() == {"clip0", "clip1", "clip2"}


@both_commands
@pytest.mark.parametrize(
    "spoil",
    [
        lambda: living.correct_index(Path("out"), "a-00", {"clip0": {"licence": "MIT"}}),
        lambda: Path("out/selection.parquet").unlink(),
    ],
    ids=["outdated", "lost"],
)
def test_unusable_selection_is_refused_but_a_removal_still_reaches_the_copy(run: Command, spoil, clips: Clips) -> None:  # noqa: F811
    living.correct_index(Path("out"), "a-00", {"clip0": {"caption": "a room"}})  # this gives the folder a record
    terminal_output("curate", "out", "--set=min_frames=5", "--set=duplicates=null", "--set=report.previews=0")
    run()
    spoil()
    Path("out/removed.jsonl").write_text(json.dumps({"video": clips[0].source, "clip": "clip2"}))

    for option in ("", "--all"):
        assert "run `worldreel curate" in run(option, code=1)

    assert copied_ids() == {"clip0", "clip1"}
    with pytest.raises(InputError, match="worldreel curate"):
        read_shots("out")
    export(f"clip0 {POSES}", to="named")


@both_commands
def test_filter_does_not_delete_the_last_intact_copy_of_a_clip(run: Command) -> None:
    run()
    curate("clip2")
    living.flip_bit(Path("out"), "clip2")

    assert "damaged in the dataset" in run(code=1)
    assert "clip2" in copied_ids()

    run("--redo")
    assert copied_ids() == {"clip0", "clip1"}


@both_commands
def test_first_curation_does_not_delete_a_clip_that_the_dataset_has_lost(run: Command, clips: Clips) -> None:  # noqa: F811
    run()
    correct("clip2", status="failed")
    curate()

    assert "--redo" in run(code=1)
    assert "clip2" in copied_ids()


def test_new_filter_keeps_the_only_frames_of_a_lost_video_but_takes_them_off_the_lists(clips: Clips) -> None:  # noqa: F811
    """They also stay off the lists when another dataset is exported to the folder."""
    run_export()
    curate("clip2")
    Path("video.mp4").unlink()

    assert "clip2: the source video cannot be read" in run_export(code=1)
    assert "clip2" in copied_ids()
    assert listed_names() == ["clip0", "clip1"]

    store([clips[0].with_(id="other")], "second")
    export(f"{POSES} --redo", "second")
    assert listed_names() == ["clip0", "clip1", "other"]


def test_all_keeps_the_only_frames_of_a_lost_video_that_were_exported_before_curation() -> None:
    run_export()
    curate("clip2")
    Path("video.mp4").unlink()

    assert "clip2: the source video cannot be read" in run_export("--all", code=1)
    assert "clip2" in copied_ids()


def test_new_filter_needs_no_source_video_if_the_export_has_the_stored_frames() -> None:
    run_export("--size=stored")
    curate("clip2")
    Path("video.mp4").unlink()

    run_export("--size=stored")

    assert copied_ids() == {"clip0", "clip1"}


@both_commands
def test_dropped_clips_leave_a_copy_even_if_no_clip_is_left(run: Command) -> None:
    run()
    curate("clip0", "clip1", "clip2")

    run(code=1)

    assert not copied_ids()


@both_commands
def test_copy_is_not_emptied_because_the_labels_of_all_its_clips_fail(run: Command) -> None:
    for clip_id in ("clip0", "clip1", "clip2"):
        correct(clip_id, **FAILED)
    run()
    curate()

    assert "add `--all`" in run(code=1)
    assert copied_ids() == {"clip0", "clip1", "clip2"}


def test_named_clip_is_exported_whatever_curate_says_but_only_an_allowed_one_is_listed(clips: Clips) -> None:  # noqa: F811
    fail_one_and_drop_another()
    add_clip(clips)

    assert "has dropped it" not in run_export("clip1")
    assert "has dropped it" in run_export("clip2")
    run_export("later")

    assert copied_ids() == {"clip1", "clip2", "later"}
    assert listed_names() == ["clip1"]
    assert list(json.loads(Path("to/splits.json").read_text())) == ["clip1"]


@pytest.mark.parametrize("command", ["export out clip0 --shot", "export out --shot", "look out clip0 --shot"])
def test_shot_of_one_clip_ends_at_a_dropped_clip(command: str) -> None:
    curate("clip2")
    assert "clip0-2" in terminal_output(*command.split())


def test_default_clip_is_never_a_dropped_one() -> None:
    correct("clip1", **FAILED)
    curate("clip0", "clip2")
    assert "Exported clip1 " in export("")

    curate("clip0", "clip1", "clip2")
    assert "name a clip" in export("", to="other", code=1)


def test_lists_name_the_clips_of_every_dataset_in_the_folder_that_still_have_their_files(clips: Clips) -> None:  # noqa: F811
    correct("clip2", split="test")
    run_export()
    Path("to/video_clips/clip1.mp4").unlink()
    for path in Path("to").glob("annotations*.json"):
        path.unlink()
    store([clips[0].with_(id="other")], "second")

    export(POSES, "second")

    assert listed_names() == ["clip0", "other"]
    (held_out,) = json.loads(exported_files()["annotations_test.json"])
    assert (held_out["clip_name"], held_out["caption"]) == ("clip2", clips[2].caption)


def test_clip_that_is_dropped_or_held_out_leaves_the_training_list_although_the_command_names_another() -> None:
    curate()
    run_export()
    curate("clip1")
    run_export("clip0")
    assert listed_names() == ["clip0", "clip2"]

    for clip_id in ("clip0", "clip1", "clip2"):
        correct(clip_id, split="test")
    curate()
    run_export("clip0")
    assert listed_names() == []
