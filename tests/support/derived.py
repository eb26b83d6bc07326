"""Derives one dataset from another in the working directory, in each of the ways that the manual describes."""

import shutil
from unittest.mock import patch

from tests.support import living, manual
from tests.support.command import terminal_output
from worldreel.curate.report import gallery
from worldreel.pipelines.evaluate.audit import worker
from worldreel.pipelines.evaluate.audit.diagnose import AuditResult
from worldreel.shared.shards import selection


def curate_again(dataset: str) -> None:
    """Renews an outdated selection, as the commands that hand out clips demand."""
    if selection.has_selection(dataset) and not selection.is_current(dataset, warn=False):
        living.curate(dataset)


def publish(dataset: str, to: str) -> None:
    curate_again(dataset)
    terminal_output("publish", dataset, to, "--workers=1")


def repair(dataset: str, to: str) -> None:
    """The audit is made to accept every clip, so that the labels may be placeholders."""
    curate_again(dataset)
    with (
        patch.object(worker, "examine", lambda _: AuditResult(verdict="sound")),
        patch.object(gallery, "build_cards", lambda *_: []),
    ):
        terminal_output("evaluate", "audit", dataset, f"{to}-audit", f"--repair={to}", "--workers=1")


def merge(dataset: str, to: str) -> None:
    """Merges a dataset with the curated dataset `second`, by the manual's script."""
    shutil.rmtree(to, ignore_errors=True)
    living.curate(dataset)
    script = (manual.ROOT / "examples/merge_datasets.py").read_text()
    exec(script.replace('"first"', f'"{dataset}"').replace('"merged/', f'"{to}/'), {})
    living.curate(to)


WAYS = (publish, repair, merge)
