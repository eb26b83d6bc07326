"""Runs commands and reads their results, for scripts that observe whichever version of worldreel they import."""

import dataclasses
import json
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr
from io import StringIO
from pathlib import Path
from typing import Any

from worldreel.pipelines import cli


def run(*arguments: object) -> int | str:
    """The exit status of a command, or the sentence with which it refuses."""
    sys.argv = ["worldreel", *map(str, arguments)]
    with redirect_stderr(StringIO()) as said:
        status = cli.run()
    return said.getvalue().splitlines()[-1] if status == 1 else status


def prepare(*arguments: object) -> None:
    status = run(*arguments)
    assert status == 0, f"{arguments}: {status}"


def list_fields(value: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the public fields of a clip and of its labels, under names such as `depth.z`."""
    for field in dataclasses.fields(value):
        part = getattr(value, field.name)
        if dataclasses.is_dataclass(part):
            yield from list_fields(part, f"{prefix}{field.name}.")
        elif not field.name.startswith("_"):
            yield f"{prefix}{field.name}", part


def read_losses(run_folder: str) -> dict[str, list[float]]:
    """The logged values of each loss of each stage, under names such as `decoder.depth`."""
    losses: dict[str, list[float]] = {}
    for path in Path(run_folder).glob("metrics.jsonl"):  # a refused run has none
        for line in map(json.loads, path.read_text().splitlines()):
            for name, value in line.items():
                if name.startswith("loss."):
                    losses.setdefault(line["phase"] + name.removeprefix("loss"), []).append(value)
    return losses
