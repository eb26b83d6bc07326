"""`worldreel tools weights list|fetch|check`: the published networks that a recipe needs."""

import logging
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from ...annotate.networks import weights
from ...annotate.networks.weights import HasStages, Network
from ...shared.config import Config
from ...shared.errors import InputError
from ...shared.process import messages
from ..engine.workers.pool import this_machine
from ..recipes import AnnotateRecipe
from ..self_tests import verdicts
from .overview import size

log = logging.getLogger(__name__)


def list_rows(*recipes: Config) -> list[dict[str, Any]]:
    """Describes each network that these recipes need. Its `path` is None if it is not on this machine."""
    return [_describe_network(option, network, weights.find(network)) for option, _, network in _list_networks(recipes)]


def fetch(*recipes: Config) -> list[dict[str, Any]]:
    """Downloads the missing network weights of these recipes, and returns a description of every network.

    Raises InputError if a recipe does not accept a licence (then nothing is downloaded), or if a download fails.
    """
    needed = _list_networks(recipes)
    for option, annotator, network in needed:
        if network.notice and not getattr(annotator, "accept_licence", False):
            raise InputError(f"{network.notice} Set {option}.accept_licence=true if you accept these terms.")

    rows = []
    for option, _, network in needed:
        if weights.find(network) is None:
            download = size(network.num_bytes) if network.num_bytes else "size unknown"
            log.info(f"Downloading {network.name} ({download})")
        rows.append(_describe_network(option, network, weights.get(network)))
    return rows


def check(recipe: Config, name: str) -> list[dict[str, Any]]:
    """Checks that a recipe's weight files are on this machine, and returns a description of each network.

    Tensor names and shapes are checked for the networks that worldreel builds itself, and only the file format for the
    others. Raises InputError if weights are wrong or missing. `name` is the recipe's name, for that message.
    """
    rows = []
    missing = []
    problems = []
    for option, _, network in weights.needed(recipe):
        path = weights.find(network)
        if path is None:
            missing.append(network.name)
            continue
        rows.append(_describe_network(option, network, path))
        try:
            weights.check(network, path)
        except InputError as error:
            problems.append(str(error))

    if missing:
        problems.append(
            f"this machine lacks the weights of {', '.join(missing)}: run "
            f"`worldreel tools weights fetch --recipe {name}`, or put them where `worldreel tools weights list` says"
        )
    if problems:
        raise InputError("; ".join(problems))
    return rows


def run_self_tests(recipe: AnnotateRecipe) -> None:
    """Tests the recipe's networks that have a self-test on a synthetic scene, and prints each result.

    Earlier passes are not reused. A network is skipped if it needs a GPU and this machine has none. Raises InputError
    for the first that fails. Does nothing if self-tests are switched off.
    """
    if verdicts.is_switched_off():
        return
    for subject in verdicts.list_testable_networks(recipe.plan, recipe.motion):
        if subject.gpus and not this_machine(with_gpus=True)["GPU"]:
            messages.result(f"{subject.name}: not tested, because it needs a GPU and this machine has none")
        else:
            messages.result(f"{subject.name}: passed its self-test ({verdicts.require(subject, again=True).finding})")


def show(rows: list[dict[str, Any]]) -> None:
    """Prints the size, licence, purpose, source and local path of each network's weights."""
    for row in rows:
        on_disk = size(row["megabytes"] * 1e6) if row["megabytes"] or row["path"] else "size unknown"
        in_repository = "" if "://" in row["source"] else f" {row['file']} at {row['revision'] or 'any revision'}"
        facts = [
            ("Used for", row["option"]),
            ("Source", row["source"] + in_repository),
            ("Path", row["path"] or f"not downloaded yet; it belongs at {row['place']}"),
        ]
        messages.result(f"{row['name']} ({on_disk}, {row['licence']})", *messages.table(facts))
    if not rows:
        messages.result("This recipe needs no weights.")


def _list_networks(recipes: Iterable[Config]) -> list[tuple[str, HasStages, Network]]:
    """Lists the option, annotator and network of every network in these recipes, without duplicates."""
    networks = {}
    for recipe in recipes:
        for option, annotator, network in weights.needed(recipe):
            networks[option, network.source, network.file] = (option, annotator, network)
    return list(networks.values())


def _describe_network(option: str, network: Network, path: Path | None) -> dict[str, Any]:
    """Describes a network's weights for `worldreel tools weights`. `path` is None if they are not downloaded."""
    return {
        "option": option,
        "name": network.name,
        "source": network.source,
        "file": "(all that transformers needs)" if network.is_pretrained else network.file,
        "revision": network.revision,
        "megabytes": round((weights.size_at(path) if path else network.num_bytes) / 1e6, 1),
        "licence": network.licence,
        "path": str(path) if path else None,
        "place": str(network.place),
    }
