"""The tables of built-in recipes, from the recipes themselves."""

from collections.abc import Iterator

from worldreel.pipelines import recipes
from worldreel.train.config import TrainRecipe
from worldreel.train.config import recipes as published
from worldreel.train.experiments import recipes as experimental

from . import source
from .markdown import table


def blocks() -> Iterator[str]:
    """Yields the Markdown blocks of the manual's section on the built-in recipes."""
    yield "## Built-in recipes"
    yield (
        "The recipes of `annotate` differ in the methods that compute the labels. "
        "[Annotate](../annotate.md) helps you choose."
    )
    header = ("Recipe", "Flow", "Cameras", "Depth", "Objects", "Captions")
    yield table(header, (_list_methods(name, recipe) for name, recipe in recipes.ANNOTATE.items()))
    yield "`curate` has one built-in recipe, called `default`."
    yield (
        "The recipes of `train` differ in the model and the training schedule. "
        "There is also the recipe `finetune`, which\n"
        "takes its settings from the worldreel model that you continue to train. [Train](../train.md) helps you choose."
    )
    rows = (
        (f"`{name}`", _find_docstring(recipe), *_describe_schedule(recipe)) for name, recipe in recipes.TRAIN.items()
    )
    yield table(("Recipe", "Purpose", "Frames x height x width", "Steps"), rows)


def _list_methods(name: str, recipe: recipes.AnnotateRecipe) -> list[str]:
    methods = (recipe.flow.kind, recipe.cameras.kind, recipe.depth.kind, recipe.motion.objects, recipe.caption.kind)
    return [f"`{word}`" for word in (name, *methods)]


def _describe_schedule(recipe: TrainRecipe) -> tuple[str, str]:
    """Returns two table cells: a recipe's clip sizes, and the steps of its training phases."""
    sizes = ", ".join(f"{size.frames}x{size.height}x{size.width}" for size in recipe.sizes)
    return sizes, ", ".join(f"{phase.steps:,} {phase.stage.kind}" for phase in recipe.phases)


def _find_docstring(recipe: TrainRecipe) -> str:
    """Returns the first paragraph of the docstring below the constant that holds a recipe, or an empty string."""
    for module in (published, experimental):
        for name, text in source.attribute_docstrings(source.parse(module)).items():
            if getattr(module, name) is recipe:
                return text.partition("\n\n")[0]
    return ""
