"""The marks that a reviewer gave to clips. The dataset folder keeps each mark until it is taken back.

A file that a person wrote maps clip IDs to marks. A file that a page saved lists changes instead: new marks, each with
an ID of its own, and the IDs of the marks that were withdrawn. The dataset remembers all these IDs. So a change acts
once, however often and in whatever order files are applied, and a page cannot withdraw a mark that it never showed.
A written review has no ID, so the dataset remembers the review itself, and each one acts once too.

The mark `keep` approves the labels that the reviewer saw, and lapses when the clip gets other labels.
"""

import itertools
import json
import secrets
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc
import pydantic

from ...shared import files, shards, tables
from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.process import messages, terminal
from ...shared.shards import absent, fingerprints, removals, replaced, selection
from ...shared.shards.row_types import IndexRow
from ..check import DEPTH, GEOMETRY, MASKS, WHOLE_CLIP
from . import not_copies
from .clip_ids import find_absent

EXCLUDED_BY_MARK = {"drop": WHOLE_CLIP, "wrong depth": DEPTH, "wrong camera": GEOMETRY, "wrong mask": MASKS}
"""The labels that each mark rejects."""
MARKS = ("keep", *EXCLUDED_BY_MARK)
"""The marks that a reviewer can give. All but the first reject the clip or some of its labels, and can be combined."""
WRONG_LABELS = frozenset(MARKS) - {"keep", "drop"}
REVOKED = "none"
"""The mark that takes back all marks of a clip. An empty text, an empty list or null does too."""
STORED = "selection.reviews.json"
"""The file in the dataset folder that holds the current marks, in the format of a file that a person writes."""
RECORD = ".worldreel/reviews.json"
"""The file in the dataset folder that holds the IDs of the dataset and its marks, in the format that a page saves."""
MAX_NAMED_CLIPS = 20
_NOT_REVIEWED = ("caption", "embedding")

MarksByClip = Mapping[str, tuple[str, ...]]
"""The marks of each reviewed clip, by its ID, in the order of `MARKS`."""
Review = str | tuple[str, ...]
"""A review as a person writes it. A single wrong label adds to a clip's others; anything else replaces its marks.
Wrong labels never replace a `drop`."""
Written = Mapping[str, Review]


class Mark(NamedTuple):
    """A mark that was given to a clip. If it is withdrawn and given again, it has another ID."""

    id: str
    clip: str
    mark: str
    labels: str | None = None
    """The `work_key` of the labels that the reviewer saw; None if a written file or an earlier release did not say."""
    stages: str | None = None
    """For a `keep` that was applied, what `_hash_stages` returned for these labels."""


@dataclass(frozen=True)
class Reviews:
    """The marks of a dataset, or the changes to them that a page has saved."""

    dataset: str = field(default_factory=lambda: secrets.token_hex(8))
    """A random ID, which tells the dataset from others with the same name and the same clips."""
    marks: tuple[Mark, ...] = ()
    withdrawn: frozenset[str] = frozenset()
    """The IDs of the marks that do not count any more."""
    forgotten: frozenset[str] = frozenset()
    """The IDs of the marks that the dataset had when it forgot its reviews. Only an old file restores them."""
    retired: frozenset[str] = frozenset()
    """The IDs that were withdrawn by then. A browser may still have that withdrawal, so they are not used again."""
    not_copies: frozenset[tuple[str, str]] = frozenset()
    """The pairs of a clip and its supposed original that the user has told apart with `--not-a-copy`."""
    history: frozenset[tuple[str, Review]] = frozenset()
    """The pairs of a clip and a review that it has had, from whatever file or page."""
    by_file: Mapping[str, MarksByClip] = field(default_factory=dict)
    """For the digest of each applied file's URI, the marks that its clips had when the file last agreed with them."""
    inherited: frozenset[str] | None = None
    """The IDs of the drops of an earlier release, whose `history` is unknown. None until `inherit` has noted them."""

    @cached_property
    def by_clip(self) -> MarksByClip:
        names = defaultdict[str, set[str]](set)
        for given in self.marks:
            names[given.clip].add(given.mark)
        return {clip: _in_order(marks) for clip, marks in names.items()}

    @cached_property
    def ids(self) -> frozenset[str]:
        return frozenset(given.id for given in self.marks)

    @property
    def as_written(self) -> Written:
        return {clip: marks[0] if len(marks) == 1 else marks for clip, marks in self.by_clip.items()}

    def with_marks(self, wanted: Mapping[str, Collection[str]]) -> "Reviews":
        """Returns reviews with exactly the `wanted` marks. Existing ones keep their IDs, and others are withdrawn."""
        kept = [given for given in self.marks if given.mark in wanted.get(given.clip, ())]
        withdrawn = self.withdrawn | {given.id for given in set(self.marks).difference(kept)}
        used = withdrawn | self.retired
        new = [
            Mark(_derive_id(clip, mark, used), clip, mark)
            for clip, marks in wanted.items()
            for mark in marks
            if mark not in self.by_clip.get(clip, ())
        ]
        return replace(self, marks=(*kept, *new), withdrawn=withdrawn)

    def forget(self) -> "Reviews":
        """Returns reviews without marks, on which every file acts as if it had never been applied."""
        return Reviews(self.dataset, forgotten=self.forgotten | self.ids, retired=self.retired | self.withdrawn)

    def inherit(self) -> "Reviews":
        """Notes the present drops as inherited, if an earlier release has stored these reviews."""
        drops = frozenset(given.id for given in self.marks if given.mark == "drop")
        return replace(self, inherited=drops) if self.inherited is None else self

    def with_written(self, written: Written) -> "Reviews":
        """Applies reviews that a person wrote."""
        wanted: dict[str, Collection[str]] = dict(self.by_clip)
        for clip, review in written.items():
            marks = {review} if isinstance(review, str) else set(review)
            if marks & WRONG_LABELS:
                lasting = EXCLUDED_BY_MARK.keys() if isinstance(review, str) else {"drop"}
                marks.update(mark for mark in wanted.get(clip, ()) if mark in lasting)
            wanted[clip] = _in_order(marks)
        return self.with_marks(wanted)

    def of_file(self, uri: str) -> MarksByClip | None:
        """Returns a file's entry in `by_file`, or None if it was never applied."""
        return self.by_file.get(digest(files.absolute(uri)))

    def with_file(self, uri: str, marks: MarksByClip | None = None) -> "Reviews":
        """Records that a file was applied, and which marks it agrees with."""
        return replace(self, by_file={**self.by_file, digest(files.absolute(uri)): marks or {}})

    def with_changes(self, changes: "Reviews") -> tuple["Reviews", list[Mark]]:
        """Applies those changes of a page that are new. Also returns the marks that it refuses.

        `keep` contradicts every other mark. A page withdraws the marks that it shows before it contradicts them, so a
        remaining contradiction is with a decision that the reviewer did not see. That decision stays.
        """
        withdrawn = self.withdrawn.union(map(self._renew, changes.withdrawn))
        marks = [given for given in self.marks if given.id not in withdrawn]
        seen = withdrawn | {given.id for given in marks}
        is_kept = {given.clip: given.mark == "keep" for given in marks}
        refused = []
        renewed = (given._replace(id=self._renew(given.id)) for given in changes.marks)
        for given in sorted(renewed, key=lambda given: given.mark == "keep"):
            if given.id not in seen:
                agrees = is_kept.setdefault(given.clip, given.mark == "keep") == (given.mark == "keep")
                (marks if agrees else refused).append(given)
        withdrawn |= {given.id for given in refused}
        return replace(self, marks=tuple(marks), withdrawn=withdrawn), refused

    def _renew(self, mark_id: str) -> str:
        """Returns the ID that takes the place of a retired one, or else the ID itself."""
        while mark_id in self.retired:
            mark_id = digest(mark_id, size=8)
        return mark_id


_REVIEWS = pydantic.TypeAdapter(Reviews)


def _in_order(marks: Collection[str]) -> tuple[str, ...]:
    return tuple(mark for mark in MARKS if mark in marks)


def _derive_id(clip: str, mark: str, used: Collection[str]) -> str:
    """Returns an unused ID for a mark that no page gave. It is the same each time that the dataset is read."""
    ids = (digest([clip, mark, number], size=8) for number in itertools.count())
    return next(mark_id for mark_id in ids if mark_id not in used)


def read(uri: str) -> Reviews | Written:
    """Reads a file of reviews: the changes that a page saved, or what a person wrote. Raises InputError if invalid."""
    if uri.lower().endswith((".csv", ".tsv", ".parquet", ".jsonl")):
        raise InputError(
            f"{uri}: is a table, expected the reviews.json that the report saves. "
            "To filter clips with a table, use --set keep_list=FILE or drop_list=FILE"
        )

    text = tables.read_text(uri)
    content = tables.parse_json(text, uri)
    if not isinstance(content, dict):
        raise InputError(f"{uri}: expected a JSON object that maps clip IDs to marks, such as `keep` or `drop`.")
    if {"dataset", "marks"} <= content.keys():
        return _parse_changes(content, uri)

    written = {}
    for clip, review in json.loads(text, object_pairs_hook=tuple, parse_int=float):  # a dict would hide repeated IDs
        parsed = _parse_review(review, clip, uri)
        if written.setdefault(clip.strip(), parsed) != parsed:
            raise InputError(f'{uri}: reviews {clip} twice. Give it one mark, or a list: ["wrong depth", "wrong mask"]')
    return written


def _parse_changes(content: Mapping[str, Any], uri: str) -> Reviews:
    try:
        changes = _REVIEWS.validate_python(content)
    except pydantic.ValidationError as error:
        first = error.errors()[0]
        place = ".".join(map(str, first["loc"]))
        raise InputError(f"{uri}: is not as the report saved it ({place}: {first['msg']}). Save it again.") from None
    if unknown := [given for given in changes.marks if given.mark not in MARKS]:
        raise InputError(f"{uri}: says {unknown[0].mark!r} of {unknown[0].clip}, expected one of: {', '.join(MARKS)}")
    return changes


def _parse_review(review: Any, clip: str, uri: str) -> Review:
    """Parses what a person wrote about one clip: a mark, or a list of all its marks."""
    marks = set()
    for text in review if isinstance(review, list) else [review]:
        mark = " ".join((text or "").lower().split()) or REVOKED if isinstance(text, str | None) else text
        if mark not in (*MARKS, REVOKED):
            raise InputError(f"{uri}: says {mark!r} of {clip}, expected one of: {', '.join(MARKS)}, {REVOKED}")
        marks.add(mark)
    if len(marks) > 1 and (alone := marks & {"keep", REVOKED}):
        raise InputError(f"{uri}: combines {min(alone)!r} with another mark for {clip}. Remove one of them.")
    is_single = len(marks) == 1 and not (isinstance(review, list) and marks <= WRONG_LABELS)
    return marks.pop() if is_single and REVOKED not in marks else _in_order(marks)


def read_stored(dataset_folder: str) -> Reviews:
    """Reads the reviews of a dataset. Its file of marks decides, because a person or an old release may write that."""
    marks_uri = files.join(dataset_folder, STORED)
    if not files.exists(marks_uri):
        record = read_record(dataset_folder)
        return record.forget() if record.marks else record

    stored = read(marks_uri)
    if isinstance(stored, Reviews):
        raise InputError(f"{marks_uri}: was saved by the report. Move it elsewhere, and apply it with `--reviews`.")
    reviews = read_record(dataset_folder).with_marks(Reviews().with_written(stored).by_clip)
    return replace(reviews, history=reviews.history.union(stored.items())).inherit()


def read_record(dataset_folder: str) -> Reviews:
    """Reads the reviews that `curate` stored last, whatever has happened to the file of marks since."""
    uri = files.join(dataset_folder, RECORD)
    if not files.exists(uri):
        return Reviews()
    try:
        return _REVIEWS.validate_json(tables.read_text(uri))
    except pydantic.ValidationError:
        raise InputError(
            f"{uri}: is damaged. Restore it or delete it. The dataset then keeps its reviews, "
            "but marks that you have not applied yet must be given again."
        ) from None


def store(dataset_folder: str, reviews: Reviews) -> None:
    """Replaces the reviews that the dataset folder keeps. A folder that never had any gets no file of marks."""
    # The marks come first. If a change were recorded as applied before it is, a kill in between would lose it.
    uri = files.join(dataset_folder, STORED)
    if reviews.marks or files.exists(uri):
        files.write_whole(uri, json.dumps(reviews.as_written, indent=1, sort_keys=True).encode())
    record = _to_json(reviews) | {"forgotten": sorted(reviews.forgotten), "retired": sorted(reviews.retired)}
    history = sorted(reviews.history.union(reviews.as_written.items()), key=str)
    record |= {"not_copies": sorted(reviews.not_copies), "history": history, "by_file": reviews.by_file}
    record["inherited"] = sorted(reviews.inherited or ())
    files.write_whole(files.join(dataset_folder, RECORD), json.dumps(record).encode())


def _to_json(reviews: Reviews) -> dict[str, Any]:
    marks = [given._asdict() for given in sorted(reviews.marks, key=lambda given: given.id)]
    return {"dataset": reviews.dataset, "marks": marks, "withdrawn": sorted(reviews.withdrawn)}


def for_page(dataset_folder: str, clip_ids: Iterable[str]) -> dict[str, Any] | None:
    """Returns what the templates in `report/marks.html` need to show and change the reviews of these clips.

    Returns None if `curate` has not given the dataset an ID, without which no page can save marks for it.
    """
    if not files.exists(files.join(dataset_folder, RECORD)):
        return None
    reviews = read_stored(dataset_folder)
    shown = set(clip_ids)
    marks = tuple(given for given in reviews.marks if given.clip in shown)
    of_page = Reviews(reviews.dataset, marks, reviews.withdrawn | reviews.retired | (reviews.forgotten - reviews.ids))
    return _to_json(of_page) | {
        "ids": sorted(reviews.ids),
        "labels": _read_shown_labels(dataset_folder, shown),
        "num_unlisted": len(reviews.by_clip.keys() - shown),
    }


def _read_shown_labels(dataset_folder: str, clip_ids: Collection[str]) -> dict[str, str]:
    """Returns the `work_key` of each of these clips in the selection, whose labels the report shows."""
    if not clip_ids or not selection.has_selection(dataset_folder):
        return {}
    is_wanted = pc.field("clip_id").isin(pa.array(list(clip_ids), pa.string()))
    groups = selection.iter_row_groups(dataset_folder, ["clip_id", "work_key"])
    rows = (row for group in groups for row in pa.table(group).filter(is_wanted).to_pylist())
    return {row["clip_id"]: row["work_key"] or "" for row in rows}


def withdraw_lapsed(dataset_folder: str, reviews: Reviews) -> Reviews:
    """Withdraws each `keep` whose clip has other labels by now, and notes in the others which labels they approve.

    A mark that does not name its labels is about those of the last selection, or else about the present ones.
    """
    keeps = [given for given in reviews.marks if given.mark == "keep"]
    if not keeps:
        return reviews

    present = defaultdict[str, list[IndexRow]](list)  # a merged folder may store a clip twice
    columns = ["clip_id", "work_key", "shard", "parts"]
    for table in fingerprints.iter_rows(dataset_folder, {given.clip for given in keeps}, columns):
        for row in table.to_pylist():
            present[row["clip_id"]].append(row)
    shown = _read_shown_labels(dataset_folder, {given.clip for given in keeps if given.labels is None})
    shards_folder = shards.folder_of(dataset_folder)

    marks, lapsed = [], []
    for given in reviews.marks:
        if given.mark != "keep" or given.clip not in present:
            marks.append(given)
            continue
        row = present[given.clip][0]
        key, *other_keys = {row["work_key"] or "" for row in present[given.clip]}
        is_seen = key == (shown.get(given.clip, key) if given.labels is None else given.labels)
        stages = given.stages if is_seen and given.stages is not None else _hash_stages(shards_folder, row)
        holds = not other_keys and (is_seen or (stages and stages == given.stages))
        (marks if holds else lapsed).append(given._replace(labels=key, stages=stages))

    if clips := sorted({given.clip for given in lapsed}.difference(given.clip for given in marks)):
        _warn(
            f"The mark `keep` of {terminal.number(len(clips), 'clip')} has lapsed, because the labels have changed "
            f"since the review. If the new labels are good too, give the mark again in the report or in {STORED}.",
            clips,
        )
    return replace(reviews, marks=tuple(marks), withdrawn=reviews.withdrawn | {given.id for given in lapsed})


def _hash_stages(shards_folder: str, row: IndexRow) -> str:
    """Identifies a clip's labels by the keys of the stages that made them, or returns "" if the clip records none.

    These keys cover the frames too. Unlike `work_key`, the result ignores the codec, the caption and the embedding,
    which no check judges, and which a `keep` therefore does not approve.
    """
    try:
        provenance = json.loads(shards.read_members(shards_folder, row, ())["json"]).get("provenance") or {}
    except InputError, ValueError:  # the clip is damaged or has no labels
        return ""
    keys = [stage["key"] for name, stage in provenance.items() if "key" in stage and name not in _NOT_REVIEWED]
    return digest(sorted(keys)) if keys else ""


def apply_file(reviews: Reviews, uri: str) -> Reviews:
    """Applies the new reviews of a file. Raises InputError if it is invalid, or was saved for another dataset."""
    content = read(uri)
    if isinstance(content, Reviews):
        return _apply_saved(reviews, uri, content)
    return _apply_written(reviews, uri, content)


def _apply_saved(reviews: Reviews, uri: str, content: Reviews) -> Reviews:
    """Applies the changes that a page has saved."""
    if content.dataset != reviews.dataset:
        raise InputError(
            f"{uri}: was saved in the report of another dataset. Pass this dataset's file with `--reviews`, or the "
            f"other's {STORED} to take over its reviews. If your recipe names the file, delete `reviews` there."
        )
    updated, refused = reviews.with_changes(content)
    if refused:
        _warn(
            f"{uri}: contradicts reviews that its page did not show, and these stay. To change them, reload the "
            "report, and mark the clips again.",
            [f"{given.clip}: stays {_quote(updated.by_clip, given.clip)}, not `{given.mark}`" for given in refused],
        )
    return updated.with_file(uri)


def _apply_written(reviews: Reviews, uri: str, written: Written) -> Reviews:
    """Applies what a person wrote, except for the reviews that were applied before and have been overruled since.

    If the file agreed with a clip's present marks and now says otherwise, it was edited, and so it may go back. It may
    not lift a `drop` in this way, because an old copy that takes the file's place looks just like an edit. Nor may
    it lift a `drop` of an earlier release, which did not record the reviews that this mark overruled.

    Raises InputError if an overruled review rejects something, because to ignore it could let unwanted footage through.
    """
    agreed = reviews.of_file(uri) or {}
    before, wanted = reviews.by_clip, reviews.with_written(written).by_clip
    repeated = (clip for clip in find_changed(before, wanted) if (clip, written[clip]) in reviews.history)
    may_go_back = {clip for clip, marks in agreed.items() if marks == before.get(clip, ()) and "drop" not in marks}
    overruled = set(repeated) - may_go_back

    advice = f"To go back to such a review, mark the clip in the report, or edit the dataset's {STORED}."
    if rejected := [clip for clip in overruled if set(wanted.get(clip, ())) - {"keep", *before.get(clip, ())}]:
        clip = min(rejected)
        raise InputError(
            f"{uri}: repeats reviews of {terminal.number(len(rejected), 'clip')} that you have changed since. For "
            f"example, it marks {clip} {_quote(wanted, clip)}, which is now {_quote(before, clip)}. "
            f"Delete these from the file. {advice}"
        )
    if overruled:
        _warn(
            f"{uri}: repeats reviews that no longer hold, and these are not applied again. {advice}",
            [f"{clip}: stays {_quote(before, clip)}" for clip in sorted(overruled)],
        )

    inherited = {given.clip for given in reviews.marks if given.id in (reviews.inherited or ())}
    if held := {clip for clip in inherited - overruled if "drop" not in wanted.get(clip, ())}:
        _warn(
            f"{uri}: may be older than these drops, which an earlier release stored, so they stay. To take one back, "
            f"unmark the clip in the report, or delete it from the dataset's {STORED}.",
            [f"{clip}: stays {_quote(before, clip)}" for clip in sorted(held)],
        )
        overruled |= held

    updated = reviews.with_written({clip: review for clip, review in written.items() if clip not in overruled})
    agreed = {**agreed, **{clip: updated.by_clip.get(clip, ()) for clip in written}}
    updated = updated.with_file(uri, {clip: marks for clip, marks in agreed.items() if clip not in overruled})
    return replace(updated, history=updated.history.union(written.items()))


def find_changed(before: MarksByClip, after: MarksByClip) -> list[str]:
    """Returns the clips whose reviews differ."""
    return sorted(clip for clip in {*before, *after} if before.get(clip) != after.get(clip))


def warn_of_taken_back(before: Iterable[Mark], after: MarksByClip, *, is_dry_run: bool) -> None:
    """Names all marks that a run takes back. The list is never cut short, because the dataset keeps no copy of it."""
    lost = Reviews(marks=tuple(given for given in before if given.mark not in after.get(given.clip, ()))).by_clip
    if lost:
        messages.warning(
            f"This run {'would take' if is_dry_run else 'takes'} back marks of {terminal.number(len(lost), 'clip')}. "
            f"If you did not mean to, give them again in the report or in the dataset's {STORED}.",
            *(f"{clip}: {_quote(lost, clip)}; the review is now {_quote(after, clip)}" for clip in sorted(lost)),
        )


def warn_of_overruled_keeps(dataset_folder: str, decided: Iterable[pa.Table], marks: MarksByClip) -> Iterator[pa.Table]:
    """Yields the tables of a selection, and then names the clips that it drops although they are marked `keep`."""
    marked = pa.array([clip for clip in marks if "keep" in marks[clip]], pa.string())
    reasons = {}
    for table in decided:
        dropped = table.select(["clip_id", "keep", "reasons"]).filter(
            pc.field("clip_id").isin(marked) & ~pc.field("keep")
        )
        reasons |= {row["clip_id"]: row["reasons"][0] for row in dropped.to_pylist()}
        yield table
    if reasons:
        clips = terminal.number(len(reasons), "clip")
        text = f"Dropped {clips} that you marked `keep`, which overrules only the checks."
        if any(reason.startswith(not_copies.DENIABLE) for reason in reasons.values()):
            text += f" {not_copies.advise(dataset_folder)}"
        _warn(text, [f"{clip}: {reason}" for clip, reason in sorted(reasons.items())])


def _warn(text: str, lines: Sequence[str]) -> None:
    more = [f"and {len(lines) - MAX_NAMED_CLIPS:,} more"] if len(lines) > MAX_NAMED_CLIPS else []
    messages.warning(text, *lines[:MAX_NAMED_CLIPS], *more)


def _quote(marks: MarksByClip, clip: str) -> str:
    return " and ".join(f"`{mark}`" for mark in marks.get(clip, [REVOKED]))


def check_new(dataset_folder: str, marks: MarksByClip, uri: str | None) -> None:
    """Checks that the manual reviews imported from the file `uri` refer to clips of this dataset.

    `marks` holds both the stored and the imported reviews. Unknown clip IDs cause a warning. In a complete
    dataset, InputError is raised if all IDs in `marks` are unknown, or if a `drop` would have no effect.
    """
    if not uri:
        return
    new = marks.keys() - read_stored(dataset_folder).by_clip.keys()
    unknown = find_absent(dataset_folder, new - removals.clip_ids(dataset_folder))
    unknown -= replaced.find_ids(dataset_folder, [clip_id for clip_id in unknown if "drop" in marks[clip_id]])
    if not unknown:
        return

    drops = {clip_id for clip_id in unknown if "drop" in marks[clip_id]}
    problem = (
        f"{uri}: reviews {terminal.number(len(unknown), 'clip')} that {dataset_folder} does not have, "
        f"such as {min(drops or unknown)[:80]}"
    )
    if not absent.is_partial(dataset_folder):
        if unknown == marks.keys():
            raise InputError(
                f"{problem}, and no other clips. Pass the reviews file that you saved in this dataset's report."
            )
        if drops:
            raise InputError(
                f"{problem}, which it marks `drop`. Give the whole ID, as {messages.command('clips', dataset_folder)} "
                "prints it, or delete that mark from the file."
            )
    messages.warning(problem)
