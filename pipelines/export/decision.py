"""Decides what an update does with each clip of a copy of a dataset: an export, a publication or a repaired dataset.

The copy may be the last one. So a clip goes only if the user has removed it, if a filter rejects it and the dataset has
it intact, or if the dataset has sound clips of the same video in its place. That the dataset merely lacks the clip
proves nothing. A shard may be lost, labeling may have failed, or another dataset may now lie at the same path.

Nothing here reads or writes. `deletion.py` and `provenance.py` gather the facts, and the commands act on the decisions.
"""

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

# The reasons for a refusal. Each completes the words "was not updated, because".
ABSENT_SHARD = "a shard or its index is missing from the dataset; restore it"
ABSENT_SELECTION = "the dataset's selection with the splits is missing; restore it or run `worldreel curate`"
ABSENT_SOURCE = "the source video cannot be read, and the frames in the shards may be smaller; restore the video"
NO_REPLACEMENT = "a clip would be deleted, although its replacement has failed or is missing; fix that first"
UNKNOWN_VIDEO = "a clip would be deleted that may come from a video outside this dataset; choose another folder"
OTHER_VIDEO = "the folder holds other clips, which do not come from this dataset; choose another folder"
OTHER_DATASET = "the folder has different labels from another dataset; choose another folder"
LAST_COPY = "a filter leaves out a clip that is damaged in the dataset; restore or remove that clip"
LOSES_MOTION = "the folder was exported without --no-motion; use the same options again"
NOT_REQUESTED = "the folder holds clips that this command does not cover, and they would be deleted"


class Action(Enum):
    """What an update does with a clip. Whatever stays in an export also gets its corrected licence."""

    KEEP = auto()
    AMEND = auto()
    """Corrects its caption, licence or split, and keeps its frames and labels."""
    REWRITE = auto()
    DELETE = auto()
    REFUSE = auto()
    """Keeps its files although they are outdated, and lets the command fail."""


class Decision(NamedTuple):
    action: Action
    reason: str


@dataclass(frozen=True, kw_only=True)
class Request:
    """What the user has asked of the update as a whole."""

    redo: bool = False
    """Whether the user gives up whatever stands in the way."""
    collects: bool = False
    """Whether the copy keeps the clips of other commands, as an export does. Otherwise it is replaced as a whole."""


class Cause(Enum):
    """Why an update does not write a clip that the copy holds."""

    REMOVED = auto()
    NOT_COVERED = auto()
    """The command is about other clips, or about another dataset."""
    GIVEN_UP = auto()
    """The user has asked to replace the files that hold it."""
    AUDITED = auto()
    """The audit has found it beyond repair."""
    UNREADABLE = auto()
    """The audit cannot read it from the dataset, and carries the earlier copy over."""
    FILTERED = auto()
    """The dataset has it, and a filter leaves it out."""
    FAILED = auto()
    """The dataset lists it, but labeling or copying it has failed, or its index is lost."""
    ABSENT = auto()


class Footage(Enum):
    """What the dataset has today of the video that a clip was cut from."""

    UNKNOWN = auto()
    REMOVED = auto()
    """The user has removed a video at this path, and no other has taken its place."""
    INCOMPLETE = auto()
    """A part of the clip's time range has failed, or has no clips."""
    REJECTED = auto()
    """The user has removed the clips of that time range, or the recipe has skipped them."""
    LABELED = auto()


@dataclass(frozen=True, kw_only=True)
class LeftOut:
    """The facts about a clip that the copy holds, and that the update does not write."""

    cause: Cause
    is_damaged: bool = False
    """Whether the dataset's own files of a filtered clip are damaged."""
    lacks_source: bool = False
    """Whether a new filter rejects a clip whose frames came from a source video that cannot be read any more."""
    by_content: Footage = Footage.UNKNOWN
    by_path: Footage = Footage.UNKNOWN
    has_content_hash: bool = True
    """Whether the copy has recorded the content of the clip's video, and not just its path."""
    has_same_history: bool = False
    """Whether the clip came from this very dataset, and not just from one at the same path. Only then does the path of
    a video count as evidence, because `annotate` has seen the file change."""
    was_dropped: bool = False
    """Whether the dataset is itself a copy, whose own update has rightly deleted the clip."""
    is_dataset_partial: bool = False
    """Whether the dataset lacks the tar or the index of a shard."""
    has_journal: bool = True
    """A dataset without a journal is identified by its shards, so it is not recognized while one is missing."""
    has_lasting_history: bool = True
    """Whether the dataset would be recognized after an update. A merged or downloaded one would not."""


@dataclass(frozen=True, kw_only=True)
class Offered:
    """The facts about a clip or shot that the update would write, compared with what the copy holds of it."""

    has_same_files: bool = False
    """Whether the copy has all its frames and labels, and they are up to date."""
    has_same_metadata: bool = False
    has_other_origin: bool = False
    """Whether the copy has different labels, which came from another dataset."""
    lacks_shard: bool = False
    """Whether the copy was made from a tar or an index that the dataset now lacks."""
    lacks_selection: bool = False
    """Likewise, from a selection with splits."""
    lacks_source: bool = False
    """Likewise, from the frames of a source video."""
    lacks_motion: bool = False
    former_clips: tuple[LeftOut, ...] = ()
    """The clips that share its files in the copy, and that a shot no longer has."""


def decide(clip: Offered | LeftOut, request: Request) -> Decision:
    """Says whether an update keeps, amends, rewrites, deletes or refuses a clip of a copy, and why."""
    decision = _decide_offered(clip) if isinstance(clip, Offered) else _decide_left_out(clip, request.collects)
    if decision.action is not Action.REFUSE or not request.redo:
        return decision
    return _choose_update(clip) if isinstance(clip, Offered) else Decision(Action.DELETE, "the user has given it up")


def _decide_offered(clip: Offered) -> Decision:
    former_clips = (_decide_left_out(former, collects=False) for former in clip.former_clips)
    losses = (
        (clip.has_other_origin, OTHER_DATASET),
        (clip.lacks_shard, ABSENT_SHARD),
        (clip.lacks_selection, ABSENT_SELECTION),
        (clip.lacks_source, ABSENT_SOURCE),
        *((action is Action.REFUSE, reason) for action, reason in former_clips),
        (clip.lacks_motion, LOSES_MOTION),
    )
    for is_loss, reason in losses:
        if is_loss:
            return Decision(Action.REFUSE, reason)
    return _choose_update(clip)


def _choose_update(clip: Offered) -> Decision:
    if not clip.has_same_files:
        return Decision(Action.REWRITE, "its files are missing or outdated")
    if not clip.has_same_metadata:
        return Decision(Action.AMEND, "only its metadata has changed")
    return Decision(Action.KEEP, "it is up to date")


def _decide_left_out(clip: LeftOut, collects: bool) -> Decision:
    match clip.cause:
        case Cause.REMOVED:
            return Decision(Action.DELETE, "the user has removed it")
        case Cause.NOT_COVERED if collects:
            return Decision(Action.KEEP, "another command has written it")
        case Cause.NOT_COVERED:
            return Decision(Action.REFUSE, NOT_REQUESTED)
        case Cause.GIVEN_UP:
            return Decision(Action.DELETE, "the user has given it up")
        case Cause.AUDITED:
            return Decision(Action.DELETE, "the audit rejects it")
        case Cause.UNREADABLE:
            return Decision(Action.KEEP, "it is damaged in the dataset")
        case Cause.FILTERED if clip.is_damaged:
            return Decision(Action.REFUSE, LAST_COPY)
        case Cause.FILTERED if clip.lacks_source:
            return Decision(Action.REFUSE, ABSENT_SOURCE)
        case Cause.FILTERED:
            return Decision(Action.DELETE, "a filter leaves it out, and the dataset still has it")
        case Cause.FAILED:
            return Decision(Action.REFUSE, ABSENT_SHARD if clip.is_dataset_partial else NO_REPLACEMENT)
        case Cause.ABSENT:
            return _decide_absent(clip, collects)


def _decide_absent(clip: LeftOut, collects: bool) -> Decision:
    """Decides about a clip that the dataset does not list, by what the dataset has of its video."""
    is_ours = clip.has_same_history or clip.was_dropped
    if clip.by_content is not Footage.UNKNOWN:
        return _decide_replaced(clip, clip.by_content)
    if clip.is_dataset_partial and (is_ours or not clip.has_journal):
        return Decision(Action.REFUSE, ABSENT_SHARD)
    if not is_ours:
        return _decide_foreign(clip, collects)

    if clip.by_path not in (Footage.UNKNOWN, Footage.REMOVED):
        return _decide_replaced(clip, clip.by_path)
    if clip.was_dropped or clip.by_path is Footage.REMOVED:
        return Decision(Action.DELETE, "it has left the dataset for a good reason")
    return Decision(Action.REFUSE, UNKNOWN_VIDEO)


def _decide_replaced(clip: LeftOut, footage: Footage) -> Decision:
    """Decides about a clip whose video the dataset has cut differently, or has seen change."""
    if clip.is_dataset_partial:
        return Decision(Action.REFUSE, ABSENT_SHARD)
    if footage is Footage.LABELED:
        return Decision(Action.DELETE, "other clips of its video have replaced it")
    if footage is Footage.REJECTED and (clip.has_same_history or clip.was_dropped):
        return Decision(Action.DELETE, "the clips that replaced it were removed or skipped")
    return Decision(Action.REFUSE, NO_REPLACEMENT)


def _decide_foreign(clip: LeftOut, collects: bool) -> Decision:
    """Decides about a clip that came from another dataset at the same path, or from an earlier state of this one."""
    knows_path = clip.by_path is not Footage.UNKNOWN
    if knows_path and not clip.has_content_hash:
        return Decision(Action.REFUSE, UNKNOWN_VIDEO)
    if not collects:
        return Decision(Action.REFUSE, OTHER_VIDEO)
    if knows_path and not clip.has_lasting_history:
        return Decision(Action.REFUSE, UNKNOWN_VIDEO)
    return Decision(Action.KEEP, "it came from another dataset")
