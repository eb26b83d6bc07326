"""`worldreel clips`: prints one line for each clip of the dataset folder, or for each that a search finds."""

import itertools
import json
import logging
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from ...curate.find import find_row
from ...curate.verdicts.explain import FLAGGED, KEPT, list_reasons, plain_reasons, verdict_of
from ...shared import shards
from ...shared.errors import InputError
from ...shared.process import messages, terminal
from ...shared.shards.selection import USABILITY, check_current, is_current, iter_selection

log = logging.getLogger(__name__)

_MAX_ORDERED = 1000
_FRAME_RANGE = ("first_frame", "last_frame")
_NOT_IN_JSON = ("shard", "work_key", *_FRAME_RANGE)
"""The columns that are read only to print a clip's line."""


def show(dataset_folder: str, *, kept: bool = False, reason: str | None = None, as_json: bool = False) -> None:
    """Prints the ID, verdict, quality score, source and reasons of each clip, for `worldreel clips`.

    Raises InputError if only `kept` clips are wanted and the dataset has not been curated since its labels last
    changed.
    """
    clips = list_clips(dataset_folder, kept=kept, reason=reason)
    for clip in clips if as_json else _add_frame_ranges(dataset_folder, clips):
        if as_json:
            print(json.dumps({key: clip[key] for key in clip if key not in _NOT_IN_JSON}, ensure_ascii=False))
        elif sys.stdout.isatty():
            messages.result(*_format_for_terminal(clip))
        else:
            messages.result(_format_for_pipe(clip))


def _add_frame_ranges(dataset_folder: str, clips: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Adds the frame range to the clips of a selection, and yields them in the order of the index.

    Only the indexes of their shards are read. A list of more than `_MAX_ORDERED` clips is passed on unchanged, so that
    it need not fit into memory. So are clips that come from the index, which have their frame range and no `shard`.
    """
    first_clips = list(itertools.islice(clips, _MAX_ORDERED + 1))
    tars = {clip["shard"].rpartition("/")[2] for clip in first_clips if clip.get("shard")}
    if len(first_clips) > _MAX_ORDERED or not tars:
        yield from itertools.chain(first_clips, clips)
        return

    by_id = {clip["clip_id"]: clip for clip in first_clips}
    for table in shards.iter_index(dataset_folder, ["clip_id", *_FRAME_RANGE], tars=tars):
        for row in table.drop_null().to_pylist():
            if clip := by_id.pop(row["clip_id"], None):
                yield clip | row
    yield from by_id.values()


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


def list_clips(dataset_folder: str, *, kept: bool = False, reason: str | None = None) -> Iterator[dict[str, Any]]:
    """Streams a dataset's clips, each as a dict with its ID, source video, verdict (such as "kept") and reasons.

    The verdicts come from `curate` if its results are up to date, and otherwise from labeling.

    Args:
        kept: Yields only clips that were kept, wholly or in part. This needs up-to-date results of `curate`.
        reason: Yields only clips that were flagged, rejected or had a label excluded for a reason with this text.
    """
    clips = _read_selection(dataset_folder) if kept or is_current(dataset_folder) else _read_indexes(dataset_folder)
    for clip in clips:
        if kept and clip["verdict"] != KEPT and not clip.get("kept_frames"):
            continue
        if reason is None or _has_reason(list_reasons(clip), reason):
            yield clip


def _has_reason(reasons: list[str], text: str) -> bool:
    """Returns whether the search text occurs in the reasons why a clip was flagged or rejected.

    It may match their stored wording, or how they are printed to a terminal or a pipe.
    """
    piped_wording = "; ".join(_format_reasons(reasons, as_stored=True))
    wordings = ("; ".join(reasons), "; ".join(_format_reasons(reasons)), piped_wording)
    return any(text in wording for wording in wordings)


def _read_selection(dataset_folder: str) -> Iterator[dict[str, Any]]:
    absent = check_current(dataset_folder)
    columns = ["clip_id", "source", "keep", "outcome", "reasons", "shard", "work_key", *USABILITY.names]
    for rows in iter_selection(dataset_folder, columns):
        for row in rows:
            if row["shard"] not in absent:
                verdict = verdict_of(row)
                # Scripts find all kept clips by the verdict "kept", and tell the flagged ones by `outcome`.
                yield {"verdict": KEPT if row.pop("keep") else verdict, **row}


def _read_indexes(dataset_folder: str) -> Iterator[dict[str, Any]]:
    for table in shards.iter_index(dataset_folder, ["clip_id", "status", "source", "reason", *_FRAME_RANGE]):
        for row in table.to_pylist():
            reason = row.pop("reason")
            yield {"verdict": row.pop("status"), **row, "reasons": [reason] if reason else []}
