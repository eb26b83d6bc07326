"""The first lines that `annotate` prints: the recipe, its device and its networks."""

import logging
from collections import defaultdict
from collections.abc import Collection

from ...annotate.networks import weights
from ...annotate.networks.weights import Network
from ...shared.process import messages, terminal
from ..dataset.manifest import saved_recipe
from ..recipes import AnnotateRecipe

log = logging.getLogger(__name__)

_PURPOSES = {"motion": "Objects", "caption": "Captions", "embedding": "Embeddings"}
_MAX_LISTED_NETWORKS = 3


def announce(
    recipe: AnnotateRecipe,
    name: str,
    dataset_folder: str,
    *,
    on_cluster: bool = False,
    given_labels: Collection[str] = (),
) -> None:
    """Prints the recipe, the device and the networks with which `annotate` is about to label a dataset.

    `name` is the value of `--recipe`. The networks for `given_labels`, which come with the videos, are left out.
    """
    if name == "auto" and saved_recipe(dataset_folder):
        name = f"the one saved in {dataset_folder}"
    elif name == "auto":
        has_depth_network = any(option == "depth" for option, _, _ in weights.needed(recipe))
        name = "light" if has_depth_network else "embedded"

    plan = recipe.plan.without(recipe.plan.replaced_by(given_labels))
    used_networks = [network for stage in plan.stages for network in stage.networks]
    networks = defaultdict[str, list[Network]](list)
    for option, _, network in weights.needed(recipe):
        if network in used_networks:
            networks[option].append(network)

    device = "GPU" if any(stage.gpus for stage in plan.stages) else "CPU"
    place = f"the cluster's {device}s" if on_cluster else f"the {device}"
    rows = [(_PURPOSES.get(option, option.capitalize()), _describe_networks(used)) for option, used in networks.items()]
    for line in (f"Recipe: {name}, on {place}", *messages.table(rows)):
        log.info(terminal.plain(line))


def size(num_bytes: int | float) -> str:
    """Formats a number of bytes, such as `0.4 MB`, `297 MB` or `6.2 GB`."""
    if num_bytes >= 1e12:
        scale, unit = 1e12, "TB"
    elif num_bytes >= 1e9:
        scale, unit = 1e9, "GB"
    else:
        scale, unit = 1e6, "MB"
    decimals = 1 if num_bytes < 10 * scale else 0
    return f"{num_bytes / scale:.{decimals}f} {unit}"


def _describe_networks(networks: list[Network]) -> str:
    if len(networks) > _MAX_LISTED_NETWORKS:
        return f"{len(networks)} networks (see `worldreel tools weights list`)"
    return ", ".join(map(_describe_network, networks))


def _describe_network(network: Network) -> str:
    facts = f"{size(network.num_bytes)}, {network.licence}" if network.num_bytes else f"licence: {network.licence}"
    return f"{network.name} ({facts})"
