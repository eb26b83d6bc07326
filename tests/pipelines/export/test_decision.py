"""What an update does with a clip of a copy, for every combination of facts."""

import itertools
from collections.abc import Iterator
from dataclasses import fields, replace

import pytest

from worldreel.pipelines.export import decision
from worldreel.pipelines.export.decision import Action, Cause, Footage, LeftOut, Offered, Request, decide

EXPORT = Request(collects=True)
PUBLISH = Request()
KEEP, AMEND, REWRITE, DELETE, REFUSE = Action


def every_combination(kind: type, **choices: list) -> Iterator:
    values = {field.name: choices.get(field.name, (False, True)) for field in fields(kind)}
    return (kind(**dict(zip(values, combination))) for combination in itertools.product(*values.values()))


def every_left_out(cause: Cause) -> Iterator[LeftOut]:
    footage = list(Footage) if cause is Cause.ABSENT else [Footage.UNKNOWN, Footage.LABELED]
    return every_combination(LeftOut, cause=[cause], by_content=footage, by_path=footage)


def absent(**facts: object) -> LeftOut:
    return LeftOut(cause=Cause.ABSENT, **facts)


@pytest.mark.parametrize(
    ("cause", "in_export", "in_publication"),
    [
        (Cause.REMOVED, DELETE, DELETE),
        (Cause.GIVEN_UP, DELETE, DELETE),
        (Cause.AUDITED, DELETE, DELETE),
        (Cause.UNREADABLE, KEEP, KEEP),
        (Cause.NOT_COVERED, KEEP, REFUSE),
        (Cause.FAILED, REFUSE, REFUSE),
    ],
)
def test_some_causes_decide_whatever_else_is_known(cause: Cause, in_export: Action, in_publication: Action) -> None:
    actions = {(decide(clip, EXPORT).action, decide(clip, PUBLISH).action) for clip in every_left_out(cause)}
    assert actions == {(in_export, in_publication)}


def test_filter_never_deletes_a_last_copy() -> None:
    for clip, request in itertools.product(every_left_out(Cause.FILTERED), (EXPORT, PUBLISH)):
        assert decide(clip, request).action is (REFUSE if clip.is_damaged or clip.lacks_source else DELETE)


def test_clip_that_the_dataset_lacks_is_deleted_only_on_evidence_and_kept_in_silence_only_if_it_is_foreign() -> None:
    for clip in every_left_out(Cause.ABSENT):
        is_ours = clip.has_same_history or clip.was_dropped
        if clip.by_content is Footage.UNKNOWN:
            has_left = clip.by_path in (Footage.LABELED, Footage.REJECTED, Footage.REMOVED)
            has_evidence = is_ours and (has_left or (clip.by_path is Footage.UNKNOWN and clip.was_dropped))
        else:
            has_evidence = clip.by_content is Footage.LABELED or (is_ours and clip.by_content is Footage.REJECTED)

        expected = DELETE if has_evidence and not clip.is_dataset_partial else REFUSE
        assert decide(clip, PUBLISH).action is expected, clip
        may_be_foreign = not is_ours and clip.by_content is Footage.UNKNOWN
        assert decide(clip, EXPORT).action in ((KEEP, REFUSE) if may_be_foreign else (expected,)), clip


@pytest.mark.parametrize(
    ("clip", "reason"),
    [
        (absent(), None),
        (absent(by_path=Footage.LABELED), None),
        (absent(is_dataset_partial=True), None),
        (absent(by_path=Footage.LABELED, has_content_hash=False), decision.UNKNOWN_VIDEO),
        (absent(by_path=Footage.LABELED, has_lasting_history=False), decision.UNKNOWN_VIDEO),
        (absent(is_dataset_partial=True, has_journal=False), decision.ABSENT_SHARD),
        (absent(has_same_history=True), decision.UNKNOWN_VIDEO),
        (absent(by_content=Footage.INCOMPLETE), decision.NO_REPLACEMENT),
    ],
)
def test_export_keeps_an_earlier_batch_and_refuses_if_that_is_in_doubt(clip: LeftOut, reason: str | None) -> None:
    decided = decide(clip, EXPORT)
    assert decided == (REFUSE, reason) if reason else decided.action is KEEP


def test_redo_deletes_what_would_be_refused_and_changes_nothing_else() -> None:
    clips = itertools.chain.from_iterable(map(every_left_out, Cause))
    for clip, request in itertools.product(clips, (EXPORT, PUBLISH)):
        action = decide(clip, request).action
        assert decide(clip, replace(request, redo=True)).action is (DELETE if action is REFUSE else action)


def test_requested_clip_is_updated_as_little_as_possible_unless_that_loses_data() -> None:
    removed, failed = LeftOut(cause=Cause.REMOVED), LeftOut(cause=Cause.FAILED)
    clips = every_combination(Offered, former_clips=[(), (removed,), (removed, failed)])
    for clip, request in itertools.product(clips, every_combination(Request)):
        lacks_input = any(value for name, value in vars(clip).items() if name.startswith("lacks_"))
        if (lacks_input or clip.has_other_origin or failed in clip.former_clips) and not request.redo:
            expected = REFUSE
        elif clip.has_same_files:
            expected = KEEP if clip.has_same_metadata else AMEND
        else:
            expected = REWRITE
        assert decide(clip, request).action is expected, clip
