"""`worldreel clips`: prints one line for each clip of the dataset folder, or for each that a search finds."""

import json
import logging
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa

from ...curate.upgrade import FORMER_COMPLAINTS
from ...curate.verdicts.explain import plain_reasons, plain_verdict
from ...shared import shards
from ...shared.errors import InputError
from ...shared.process import messages, terminal
from ...shared.shards.selection import USABILITY, check_current, is_current, iter_selection

log = logging.getLogger(__name__)


def show(out: str, *, kept: bool = False, reason: str | None = None, as_json: bool = False) -> None:
    """Prints the ID, verdict, source and reasons of each clip. A pipe gets exactly one line per clip, which scripts
    rely on.

    Raises InputError if only `kept` clips are wanted and the folder has not been curated.
    """
    for clip in list_clips(out, kept=kept, reason=reason):
        if as_json:
            print(json.dumps(clip, ensure_ascii=False))
        elif sys.stdout.isatty():
            messages.result(*_lines_for_people(clip))
        else:
            verdict = "in part" if clip["verdict"] == "dropped" and clip.get("kept_frames") else clip["verdict"]
            reasons = "; ".join(_in_words(clip["reasons"], as_stored=True))
            messages.result("  ".join((clip["clip_id"], f"{verdict:<9}", clip["source"] or "-", reasons)))


def _lines_for_people(clip: dict[str, Any]) -> list[str]:
    """Returns a line with the clip's state, and an indented line for each reason."""
    state = {"annotated": "labeled", "screened": "skipped"}.get(clip["verdict"], clip["verdict"])
    if state in ("kept", "dropped"):
        state = plain_verdict(
            clip | {"keep": state == "kept", "outcome": "flag" if clip["reasons"] else "pass"}
        ).lower()
    source = (clip["source"] or "-").removeprefix(f"{Path.cwd()}/")
    return [f"{clip['clip_id']}  {state:<13}  {source}", *(f"  {reason}" for reason in _in_words(clip["reasons"]))]


def _in_words(reasons: list[str], *, as_stored: bool = False) -> list[str]:
    """Returns each complaint, followed by the scores that cause it."""
    complaints = plain_reasons(reasons, as_stored=as_stored)
    return [f"{words} ({scores})" if scores else words for words, scores in complaints.items()]


def show_similar(
    out: str, *, text: str | None, like: str | None, top: int, kept: bool, reason: str | None, as_json: bool
) -> None:
    """Print the clips that are most similar to the text, or to the clip `like`: id, cosine similarity, source and caption."""
    from ...curate.corpus.search import nearest
    from ...curate.corpus.sorted_rows import hash_texts

    if text is not None and like is not None:
        raise InputError("--search and --like are both given, expected one of them")
    wanted = None
    if kept or reason is not None:
        ids = (clip["clip_id"] for clip in list_clips(out, kept=kept, reason=reason))
        wanted = np.sort(hash_texts(pa.array(ids, pa.string())))

    def is_wanted(ids: pa.ChunkedArray) -> np.ndarray:
        is_other = ids.to_numpy() != like
        if wanted is None:
            return is_other
        hashes = hash_texts(ids)
        return is_other & (np.searchsorted(wanted, hashes, "right") > np.searchsorted(wanted, hashes))

    matches = nearest(out, _query(out, text, like), top, is_wanted)
    for clip in matches.rows.to_pylist():
        facts = (clip["clip_id"], f"{clip['similarity']:.3f}", clip["source"] or "-", clip["caption"] or "")
        print(json.dumps(clip, ensure_ascii=False) if as_json else terminal.plain("  ".join(facts)))
    if matches.num_without:
        log.warning(
            f"The search skipped {terminal.number(matches.num_without, 'clip')} without an embedding; {_how_to_embed(out)}"
        )


def _query(out: str, text: str | None, like: str | None) -> np.ndarray:
    from ...annotate.text.embedding import Embedding, Encoder
    from ...curate.find import find_row
    from ..annotate.captions import model_of_run

    if like is not None:
        if not (embedding := find_row(out, like)["embedding"]):
            raise InputError(f"{out}: clip {like} has no embedding; {_how_to_embed(out)}")
        return np.array(embedding, np.float32)
    shards.folder_of(out)  # refuses a folder that does not exist
    if not isinstance(model := model_of_run(out, "embedding"), Embedding):
        raise InputError(f"{out}: has no embeddings to search; {_how_to_embed(out)}")
    from transformers import logging

    logging.set_verbosity_error()
    logging.disable_progress_bar()
    return Encoder(model.changed(gpus=0)).of_text(text or "")


def _how_to_embed(out: str) -> str:
    return f"to compute embeddings, run {messages.command('tools', 'embed', out)}"


def list_clips(out: str, *, kept: bool = False, reason: str | None = None) -> Iterator[dict[str, Any]]:
    """The clips of the selection or, if none is up to date, of the indexes. One batch at a time is in memory."""
    for clip in _read_selection(out) if kept or is_current(out) else _read_indexes(out):
        if (not kept or clip["verdict"] == "kept" or clip.get("kept_frames")) and (
            reason is None or _has_reason(clip["reasons"], reason)
        ):
            yield clip


def _has_reason(reasons: list[str], text: str) -> bool:
    """Returns whether the text is part of a reason, as it is stored, is printed, or was printed by an earlier release."""
    piped_wording = "; ".join(_in_words(reasons, as_stored=True))
    former_wording = piped_wording
    for complaint, former_complaint in FORMER_COMPLAINTS.items():
        former_wording = former_wording.replace(complaint, former_complaint)

    wordings = ("; ".join(reasons), "; ".join(_in_words(reasons)), piped_wording, former_wording)
    return any(text in wording for wording in wordings)


def _read_selection(out: str) -> Iterator[dict[str, Any]]:
    absent = check_current(out)
    for rows in iter_selection(out, ["clip_id", "source", "keep", "reasons", "shard", *USABILITY.names]):
        for row in rows:
            if row.pop("shard") not in absent:
                yield {"verdict": "kept" if row.pop("keep") else "dropped", **row}


def _read_indexes(out: str) -> Iterator[dict[str, Any]]:
    for table in shards.iter_index(out, ["clip_id", "status", "source", "reason"]):
        for row in table.to_pylist():
            reason = row.pop("reason")
            yield {"verdict": row.pop("status"), **row, "reasons": [reason] if reason else []}
