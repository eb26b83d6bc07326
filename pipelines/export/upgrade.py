"""Pages, publications and exports of earlier releases. They have no record, so their files are known by content or by name."""

import contextlib
import json
import re
import shutil
import zipfile
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path

from ...shared import files
from ...shared.errors import InputError, NotFound
from ...shared.output import Output, Result, made_with
from ...shared.output.replacing import MADE_WITH
from .origin import ALL_SHARDS, MOTION, SOURCE_VIDEO, find_inputs

_PAGE = rb'(?s)<!doctype html>\n<html lang="en">.*(<div id="stages" class=|<input id="scrub" type="range")'
_CARD = rb"(?s)---\npretty_name: .* with worldreel\. .*\n(No annotated clip was left out\.|\| left out bec[^#]*\|)\n"
_MODEL_CARD = rb"(?s)(?!.*<!-- worldreel)---\n.* It was trained with worldreel from `.*"


def adopt_page(target: Output, name: str) -> None:
    """Enters the page of a clip in the record, unless the file is something else."""
    if not target.results and files.exists(uri := target.uri(name)) and re.match(_PAGE, files.read_bytes(uri)):
        target.commit({name: Result(files=[name])})


def is_old_card(content: bytes) -> bool:
    """Whether a README.md is the card of a dataset or a model, as an earlier release wrote it."""
    return any(re.fullmatch(pattern, content) for pattern in (_CARD, _MODEL_CARD))


def check_card(target: Output, name: str) -> None:
    """Raises InputError if the user has replaced or extended the card of a publication that had no record."""
    uri = target.uri(name)
    if name in target.results and files.exists(uri) and not re.fullmatch(_CARD, files.read_bytes(uri)):
        raise InputError(
            f"{uri}: is not the Hugging Face card that worldreel wrote, and would be replaced; move it away"
        )


def adopt_exported(target: Output, key: str, names: Iterable[str], *, marker: str) -> None:
    """Enters files that are about to be exported in the record, if the result `key` or `marker` is of an earlier release.

    That release wrote the same names, but did not list them.
    """
    if any(each in target.results and not target.results[each].fingerprint for each in (key, marker)):
        before = target.results.get(key, Result())
        target.commit({key: Result(files=sorted({*before.files, *names}), facts=before.facts)})


def record_inputs(target: Output, key: str, size: str) -> None:
    """Records which optional inputs an earlier release used for an exported clip. If nothing tells, it had the video."""
    result = target.results.get(key)
    if result is None or MADE_WITH in result.facts:
        return
    inputs = set() if size == "stored" else {SOURCE_VIDEO}
    is_described = key in result.files and files.exists(target.uri(key))
    for sequence in json.loads(files.read_bytes(target.uri(key)))["sequences"] if is_described else ():
        inputs |= find_inputs(sequence | sequence["clips"][0])
        if any("its source cannot be read again" in note for note in sequence["notes"]):
            inputs.discard(SOURCE_VIDEO)
        if len(sequence["clips"]) > 1:
            inputs.add(ALL_SHARDS)
        if _has_motion(target.uri(f"{sequence['name']}.npz")):
            inputs.add(MOTION)
    target.commit({key: replace(result, facts={**result.facts, **made_with(inputs)})})


def _has_motion(npz: str) -> bool:
    with contextlib.suppress(NotFound, zipfile.BadZipFile), files.open_input(npz) as file:
        return "tracks.npy" in zipfile.ZipFile(file).namelist()
    return False


def copy_old_folders(export: Path) -> None:
    """Gives the folders of an exported clip their former names too."""
    if (export / "instances").exists():
        shutil.copytree(export / "instances", export / "things")
