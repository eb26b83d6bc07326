"""The options of a recipe that decide its labels, which a dataset stores with each run."""

from typing import TYPE_CHECKING, Any

from ...annotate.annotator import Annotator
from ...annotate.ingest import rules
from ...shared.config import without_secrets
from .. import upgrade
from ..sources.imports.options import VideosWithPoses, VipeFolder

if TYPE_CHECKING:
    from ..recipes import AnnotateRecipe


def label_options(recipe: "AnnotateRecipe") -> dict[str, Any]:
    """Returns those options of an annotation recipe that affect the labels, without secrets or worker settings."""
    options = without_secrets(recipe.model_dump(mode="json", exclude={"source": {"trust_poses"}}))
    options = options | {name: section.label_options() for name, section in recipe if isinstance(section, Annotator)}
    # The same rules can be written in several ways, which must not count as a change.
    options["cut"] |= rules.to_options([rule for rule in rules.FIRST_VERSIONS if recipe.cut.applies(rule)])
    if isinstance(recipe.source, VipeFolder):
        del options["source"]["videos"]  # videos may be moved
    elif recipe.source in (VideosWithPoses(), VideosWithPoses(trust_poses=True)):
        del options["source"]  # these defaults also hold without any options
    return {name: config for name, config in options.items() if name != "fleet" and config is not None}


def stored_options(options: dict[str, Any]) -> dict[str, Any]:
    """Upgrades a dataset's stored options to this release, so that they can be compared with `label_options`."""
    from ..recipes import AnnotateRecipe  # not at the top: `remove` needs no annotator

    return label_options(upgrade.load_dataset_recipe(AnnotateRecipe, options))
