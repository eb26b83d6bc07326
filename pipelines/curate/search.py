"""`worldreel clips`: prints one line for each clip of the dataset folder, or for each that a search finds."""

import itertools
import json
import logging
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from ...curate.find import find_row
from ...curate.verdicts.explain import FLAGGED, KEPT, list_reasons, plain_reasons, verdict_of
from ...shared import shards
from ...shared.dataset.choice import Request, choose
from ...shared.dataset.folder import DatasetFolder, locate
from ...shared.dataset.verdicts import INDEX_COLUMNS, Verdicts
from ...shared.errors import InputError
from ...shared.process import messages, terminal
from ...shared.shards import current
from ...shared.shards.selection import USABILITY

log = logging.getLogger(__name__)

_MAX_ORDERED = 1000
"""A longer list is printed without frame ranges, because reading all indexes would take several times as long."""
_FRAME_RANGE = ("first_frame", "last_frame")
_VERDICT = ("outcome", "reasons", "work_key", *USABILITY.names)
_NOT_IN_JSON = {"shard", "keep", "work_key", *_FRAME_RANGE}
"""The columns that are read only to print a clip's line."""


def show(dataset_folder: str, *, kept: bool = False, reason: str | None = None, as_json: bool = False) -> None:
    """Prints the ID, verdict, quality score, source and reasons of each clip, for `worldreel clips`.

    Raises InputError if only `kept` clips are wanted and the dataset has not been curated since its labels last
    changed.
    """
    for clip in list_clips(dataset_folder, kept=kept, reason=reason, with_frames=not as_json):
        if as_json:
            print(json.dumps({key: clip[key] for key in clip if key not in _NOT_IN_JSON}, ensure_ascii=False))
        elif sys.stdout.isatty():
            messages.result(*_format_for_terminal(clip))
        else:
            messages.result(_format_for_pipe(clip))


def _format_for_pipe(clip: dict[str, Any]) -> str:
    """Formats a clip as exactly one line.

    Scripts rely on the first four fields and on the frame range at the end, and find flagged clips by the verdict
    "kept". So the flag and the quality score stand between them.
    """
    reasons = "; ".join(_format_reasons(list_reasons(clip), as_stored=True))
    grade = ", ".join(filter(None, ("flagged" if _is_flagged(clip) else "", _format_quality(clip))))
    fields = clip["clip_id"], f"{clip['verdict']:<13}", clip["source"] or "-", reasons
    return "  ".join((*fields, *filter(None, (grade, _format_frame_range(clip)))))


def _format_for_terminal(clip: dict[str, Any]) -> list[str]:
    """Formats a clip as a line with its ID, verdict, quality and source, and an indented line for each reason."""
    state = {"annotated": "labeled", "screened": "skipped"}.get(clip["verdict"], clip["verdict"])
    if _is_flagged(clip):
        state = FLAGGED
    source = (clip["source"] or "-").removeprefix(f"{Path.cwd()}/")
    fields = clip["clip_id"], f"{state:<13}", _format_quality(clip), source, _format_frame_range(clip)
    return ["  ".join(filter(None, fields)), *(f"  {reason}" for reason in _format_reasons(list_reasons(clip)))]


def _is_flagged(clip: dict[str, Any]) -> bool:
    return clip["verdict"] == KEPT and clip["outcome"] != "pass"


def _format_quality(clip: dict[str, Any]) -> str:
    """Formats a clip's quality score, or returns "" if the clip has no labels or was not curated."""
    has_labels = clip.get("work_key") is not None  # only labeling gives a clip a work key
    is_curated = clip.get("quality") is not None
    return f"quality {clip['quality']:.2f}" if has_labels and is_curated else ""


def _format_frame_range(clip: dict[str, Any]) -> str:
    return "" if clip.get("first_frame") is None else f"frames {clip['first_frame']} to {clip['last_frame']}"


def _format_reasons(reasons: list[str], *, as_stored: bool = False) -> list[str]:
    """Explains a clip's flags and rejections, as in "The frames are too dark (luminance 12, threshold 20)"."""
    complaints = plain_reasons(reasons, as_stored=as_stored)
    return [f"{words} ({scores})" if scores else words for words, scores in complaints.items()]


def show_similar(
    dataset_folder: str, *, text: str | None, like: str | None, top: int, kept: bool, reason: str | None, as_json: bool
) -> None:
    """Prints the `top` clips whose embeddings are most similar to a text, or to the clip with the ID `like`.

    Each line has the ID, cosine similarity, source and caption. See `list_clips` for the filters `kept` and `reason`.
    """
    from ...curate.corpus.search import nearest
    from ...curate.corpus.sorted_rows import hash_texts

    if text is not None and like is not None:
        raise InputError("--search and --like are both given, expected one of them")

    wanted = None
    if kept or reason is not None:
        ids = (clip["clip_id"] for clip in list_clips(dataset_folder, kept=kept, reason=reason))
        wanted = np.sort(hash_texts(pa.array(ids, pa.string())))

    def is_wanted(ids: pa.ChunkedArray) -> np.ndarray:
        is_other = ids.to_numpy() != like
        if wanted is None:
            return is_other
        hashes = hash_texts(ids)
        return is_other & (np.searchsorted(wanted, hashes, "right") > np.searchsorted(wanted, hashes))

    matches = nearest(dataset_folder, _embed_query(dataset_folder, text, like), top, is_wanted)
    for clip in matches.rows.to_pylist():
        fields = (clip["clip_id"], f"{clip['similarity']:.3f}", clip["source"] or "-", clip["caption"] or "")
        print(json.dumps(clip, ensure_ascii=False) if as_json else terminal.plain("  ".join(fields)))
    if matches.num_without:
        log.warning(
            f"The search skipped {terminal.number(matches.num_without, 'clip')} without an embedding; "
            f"{_how_to_embed(dataset_folder)}"
        )


def _embed_query(dataset_folder: str, text: str | None, like: str | None) -> np.ndarray:
    """Returns the embedding to search for: that of the clip `like`, or else `text` encoded by the dataset's model."""
    from ...annotate.text.embedding import Embedding, Encoder
    from ..annotate.captions import read_saved_model

    if like is not None:
        if not (embedding := find_row(dataset_folder, like)["embedding"]):
            raise InputError(f"{dataset_folder}: clip {like} has no embedding; {_how_to_embed(dataset_folder)}")
        return np.array(embedding, np.float32)

    shards.folder_of(dataset_folder)  # refuses a folder that does not exist
    if not isinstance(model := read_saved_model(dataset_folder, "embedding"), Embedding):
        raise InputError(f"{dataset_folder}: has no embeddings to search; {_how_to_embed(dataset_folder)}")

    from transformers import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    return Encoder(model.changed(gpus=0)).embed_text(text or "")


def _how_to_embed(dataset_folder: str) -> str:
    return f"to compute embeddings, run {messages.command('tools', 'embed', dataset_folder)}"


def list_clips(
    dataset_folder: str, *, kept: bool = False, reason: str | None = None, with_frames: bool = False
) -> Iterator[dict[str, Any]]:
    """Streams a dataset's clips, each as a dict with its ID, source video, verdict (such as "kept") and reasons.

    The verdicts come from `curate` if its results are up to date. They come from labeling otherwise, and for the clips
    that it has not seen. An index is read only if the selection does not tell enough about its shard.

    Args:
        kept: Yields only clips that were kept, wholly or in part. This needs up-to-date results of `curate`.
        reason: Yields only clips that were flagged, rejected or had a label excluded for a reason with this text.
        with_frames: Reads the indexes of a short list all the same, to get its frame ranges and their order.
    """
    folder = DatasetFolder(locate(dataset_folder))
    if kept:
        folder.check_current()
    has_verdicts = kept or (folder.has_selection and not folder.is_outdated)
    verdicts = Verdicts(folder, ("source", *_VERDICT)) if has_verdicts else None

    def keep_wanted(clips: Iterable[dict[str, Any]], judged: pa.RecordBatch | None) -> Iterable[dict[str, Any]]:
        if kept and judged is not None:
            clips = itertools.compress(clips, choose(judged, Request(), [folder]).is_chosen)
        return clips if reason is None else (clip for clip in clips if _has_reason(list_reasons(clip), reason))

    tars = None
    if verdicts and not dataset_folder.endswith(".tar"):
        judged_tars, tars = _divide_tars(folder, verdicts)
        rows = verdicts.rows.filter([tar in judged_tars for tar in verdicts.tars])
        batches = (rows.slice(first, _MAX_ORDERED) for first in range(0, len(rows), _MAX_ORDERED))
        clips = (clip for batch in batches for clip in keep_wanted(_describe_judged(batch), batch))
        first_clips = list(itertools.islice(clips, _MAX_ORDERED + 1))
        if with_frames and len(first_clips) <= _MAX_ORDERED:
            tars |= {clip["shard"].rpartition("/")[2] for clip in first_clips}
        else:
            yield from itertools.chain(first_clips, clips)
        if judged_tars and not tars:
            return

    tables = shards.iter_index(dataset_folder, [*INDEX_COLUMNS, "status", "source", "reason", *_FRAME_RANGE], tars=tars)
    for index in itertools.chain.from_iterable(table.to_batches() for table in tables):
        judged = verdicts.look_up(index) if verdicts else None
        entries = itertools.repeat(None) if judged is None else _describe_judged(judged)
        yield from keep_wanted(map(_describe_stored, index.to_pylist(), entries), judged)


def _describe_judged(rows: pa.RecordBatch) -> Iterator[dict[str, Any]]:
    """Builds the entries of clips from their rows of the selection."""
    for row in rows.select(["clip_id", "source", "shard", "keep", *_VERDICT]).to_pylist():
        # Scripts find all kept clips by the verdict "kept", and tell the flagged ones by `outcome`.
        yield {"verdict": KEPT if row["keep"] else verdict_of(row)} | row


def _describe_stored(row: dict[str, Any], judged: dict[str, Any] | None) -> dict[str, Any]:
    """Builds a clip's entry from its index row, and from its entry of the selection if `curate` has judged it."""
    entry = {name: row[name] for name in ("clip_id", "source", *_FRAME_RANGE)}
    if judged is None or judged["clip_id"] is None:
        return {"verdict": row["status"], **entry, "reasons": [row["reason"]] if row["reason"] else []}
    return judged | entry


def _divide_tars(folder: DatasetFolder, verdicts: Verdicts) -> tuple[set[str], set[str]]:
    """Returns the tars whose clips the selection lists as they are now, and the other tars of the folder."""
    tars = {f"{name}.tar" for name in current.list_current(current.folder_of(folder.path))}
    other_tars = tars.difference(verdicts.tars)
    if other_tars:  # they may hold a second attempt, which has taken the failed row out of its index
        for tar, reasons in zip(verdicts.tars, verdicts.rows["reasons"].to_pylist()):
            if tar in tars and any(reason.startswith("failed") for reason in reasons or ()):
                other_tars.add(tar)
    other_tars |= tars & current.list_with_moved_videos(folder.path)
    return tars - other_tars, other_tars


def _has_reason(reasons: list[str], text: str) -> bool:
    """Returns whether the search text occurs in the reasons why a clip was flagged or rejected.

    It may match their stored wording, or how they are printed to a terminal or a pipe.
    """
    piped_wording = "; ".join(_format_reasons(reasons, as_stored=True))
    wordings = ("; ".join(reasons), "; ".join(_format_reasons(reasons)), piped_wording)
    return any(text in wording for wording in wordings)
