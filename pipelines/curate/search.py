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
from ...curate.upgrade import FORMER_COMPLAINTS
from ...curate.verdicts.explain import FLAGGED, KEPT, list_reasons, plain_reasons, verdict_of
from ...shared import shards
from ...shared.errors import InputError
from ...shared.process import messages, terminal
from ...shared.shards.selection import USABILITY, check_current, is_current, iter_selection

log = logging.getLogger(__name__)

_MAX_ORDERED = 1000


def show(dataset_folder: str, *, kept: bool = False, reason: str | None = None, as_json: bool = False) -> None:
    """Prints the ID, verdict, source and reasons of each clip, for `worldreel clips`.

    A pipe gets exactly one line per clip, which scripts rely on. Raises InputError if only `kept` clips are wanted and
    the dataset has not been curated since its labels last changed.
    """
    clips = list_clips(dataset_folder, kept=kept, reason=reason)
    for clip in clips if as_json else _add_frames(dataset_folder, clips):
        if as_json:
            print(json.dumps(clip, ensure_ascii=False))
        elif sys.stdout.isatty():
            messages.result(*_format_for_terminal(clip))
        else:
            reasons = "; ".join(_format_reasons(list_reasons(clip), as_stored=True))
            fields = clip["clip_id"], f"{clip['verdict']:<13}", clip["source"] or "-", reasons
            messages.result("  ".join(fields) + clip.get("frames", ""))


def _add_frames(dataset_folder: str, clips: Iterator[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    """Adds the frame range to each clip, and yields the clips in the order of the index.

    A list of more than `_MAX_ORDERED` clips is passed on unchanged, so that it need not fit into memory.
    """
    by_id = {clip["clip_id"]: clip for clip in itertools.islice(clips, _MAX_ORDERED + 1)}
    if len(by_id) <= _MAX_ORDERED:
        for table in shards.iter_index(dataset_folder, ["clip_id", "first_frame", "last_frame"]):
            for row in table.drop_null().to_pylist():
                if clip := by_id.pop(row["clip_id"], None):
                    yield clip | {"frames": f"  frames {row['first_frame']} to {row['last_frame']}"}
            if not by_id:
                break
    yield from itertools.chain(by_id.values(), clips)


def _format_for_terminal(clip: dict[str, Any]) -> list[str]:
    """Formats a clip as a line with its ID, verdict and source, and an indented line for each reason against it."""
    state = {"annotated": "labeled", "screened": "skipped"}.get(clip["verdict"], clip["verdict"])
    if state == KEPT and clip["outcome"] != "pass":
        state = FLAGGED
    source = (clip["source"] or "-").removeprefix(f"{Path.cwd()}/")
    return [
        f"{clip['clip_id']}  {state:<13}  {source}{clip.get('frames', '')}",
        *(f"  {reason}" for reason in _format_reasons(list_reasons(clip))),
    ]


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

    It may match their stored wording, their printed wording, or that of an earlier release.
    """
    piped_wording = "; ".join(_format_reasons(reasons, as_stored=True))
    former_wording = piped_wording
    for complaint, former_complaint in FORMER_COMPLAINTS.items():
        former_wording = former_wording.replace(complaint, former_complaint)

    wordings = ("; ".join(reasons), "; ".join(_format_reasons(reasons)), piped_wording, former_wording)
    return any(text in wording for wording in wordings)


def _read_selection(dataset_folder: str) -> Iterator[dict[str, Any]]:
    absent = check_current(dataset_folder)
    columns = ["clip_id", "source", "keep", "outcome", "reasons", "shard", *USABILITY.names]
    for rows in iter_selection(dataset_folder, columns):
        for row in rows:
            if row.pop("shard") not in absent:
                verdict = verdict_of(row)
                # Scripts find all kept clips by the verdict "kept", and tell the flagged ones by `outcome`.
                yield {"verdict": KEPT if row.pop("keep") else verdict, **row}


def _read_indexes(dataset_folder: str) -> Iterator[dict[str, Any]]:
    for table in shards.iter_index(dataset_folder, ["clip_id", "status", "source", "reason"]):
        for row in table.to_pylist():
            reason = row.pop("reason")
            yield {"verdict": row.pop("status"), **row, "reasons": [reason] if reason else []}
