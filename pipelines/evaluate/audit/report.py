"""Stores an audit's verdict on each clip, and builds the selection, the HTML report and the summary from them."""

from collections import Counter
from collections.abc import Sequence

import pyarrow as pa

from ....curate.config import CurateRecipe
from ....curate.report import gallery
from ....curate.report.page import page
from ....curate.report.summary import Summary
from ....shared import output, shards
from ....shared.config import digest
from ....shared.output import Output
from ....shared.process import messages
from ....shared.process.terminal import number
from ....shared.shards import selection
from .diagnose import KEPT_VERDICTS, AuditResult
from .parts import AuditPart

_OUTCOMES = {"sound": "pass", "not determined": "flag", "doubtful": "flag", "wrong": "fail"}
_NUM_NAMED = 3
"""The summary names this many scenes that have incomplete frames."""
PAGE = "report/index.html"
_SEPARATOR = " | "


def format_verdict(audit: AuditResult) -> str:
    """Formats the result of checking a clip's labels against its video: a verdict such as "wrong", with reasons.

    It is saved as text in the Parquet column `reason`, for people to read and for resuming an interrupted check.
    """
    reasons = [f"{finding.cause} ({finding.evidence})" for finding in audit.findings]
    if not reasons and audit.remark:
        reasons = [audit.remark]
    return _SEPARATOR.join((audit.verdict, *reasons))


def write(target: Output, audited: Sequence[AuditPart], extent: str) -> tuple[Summary, Counter[str]]:
    """Writes the audit's HTML report, and a selection file that keeps the clips that are neither wrong nor doubtful.

    `extent` says what was examined, such as "every frame of all 20 clips". Returns the summary statistics, and the
    number of clips with each verdict.
    """
    summary = Summary()
    verdicts = Counter[str]()
    fingerprint = digest([extent, *(part.fingerprint for part in audited)])

    staging = target.staging()
    indexes = (shards.read_stored_index(target.uri(f"{part.key}.tar")) for part in audited)
    selection.write_selection(staging, (_build_selection_rows(index, summary, verdicts) for index in indexes))
    target.put(selection.FILE_NAME, fingerprint, output.staged_files(staging))

    facts = [(f"{verdicts[name]:,}", name) for name in _OUTCOMES]
    facts.append((extent, "examined"))
    cards = gallery.build_cards(target, CurateRecipe())
    html = page(target.folder, summary, CurateRecipe(), [], cards, facts, scope="all clips of the audit")
    target.put(PAGE, fingerprint, {PAGE: html.encode()})
    return summary, verdicts


def _build_selection_rows(index: pa.Table, summary: Summary, verdicts: Counter[str]) -> pa.Table:
    """Builds the table that says which clips of a shard to keep, after their labels were checked for errors.

    Also adds the clips to the running counts in `summary` and `verdicts`. Unreadable clips are counted, but get no row.
    """
    rows = []
    for row in index.to_pylist():
        summary.found += 1
        summary.status[row["status"]] += 1
        if row["unused"]:
            summary.partly_used[row["source"]] = row["unused"]
        if row["status"] != "annotated":
            summary.not_annotated = summary.not_annotated or row["reason"]
            continue

        verdict, *reasons = row["reason"].split(_SEPARATOR)
        outcome = _OUTCOMES[verdict]
        causes = summary.failed_by if outcome == "fail" else summary.flagged_by
        causes.update(reason.partition(":")[0] for reason in reasons)
        summary.outcome[outcome] += 1
        verdicts[verdict] += 1
        if is_kept := verdict in KEPT_VERDICTS:
            summary.kept += 1
            summary.kept_frames[row["fps"]] += row["num_frames"]

        decision = {"keep": is_kept, "weight": 1.0, "outcome": outcome, "split": "test"}
        rows.append({**row, **decision, "reasons": reasons, "shard": f"shards/{row['shard']}"})
    return pa.Table.from_pylist(rows, selection.SELECTION)


def describe(summary: Summary, verdicts: Counter[str], extent: str) -> list[str]:
    """Returns lines for the terminal, with the number of clips that have each verdict and each cause."""
    counts = ", ".join(f"{verdicts[verdict]} {verdict}" for verdict in ("sound", "doubtful", "wrong", "not determined"))
    causes = ((number(count, "clip"), cause) for cause, count in (summary.failed_by + summary.flagged_by).most_common())
    return [f"Audited {extent}: {counts}.", *messages.table(causes)]


def warn_of_omissions(summary: Summary, verdicts: Counter[str]) -> None:
    """Warns that the search for label errors was incomplete, if clips were unreadable or frames were left out."""
    if unread := summary.found - verdicts.total():
        messages.warning(f"{number(unread, 'clip')} could not be read, for example: {summary.not_annotated}")
    if scenes := [f"{uri}: {what}" for uri, what in summary.partly_used.items()]:
        messages.warning(
            f"Some frames of {number(len(scenes), 'scene')} were not examined. "
            "The column `unused` in the report's shards/*.parquet lists them all. For example:",
            *scenes[:_NUM_NAMED],
        )
