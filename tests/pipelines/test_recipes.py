"""Recipes are values: every built-in one survives being saved, and a typing error is refused with its path."""

import typing

import pytest

from worldreel.pipelines import recipes
from worldreel.shared import config
from worldreel.shared.errors import InputError
from worldreel.train.saved import origin


@pytest.mark.parametrize("name", recipes.ANNOTATE)
def test_a_saved_recipe_loads_back_equal(name, tmp_path):
    recipe = recipes.ANNOTATE[name]
    (tmp_path / "recipe.yaml").write_text(config.dump(recipe))
    assert recipes.annotate_recipe(str(tmp_path / "recipe.yaml"), []) == recipe


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "name"),
    [("annotate", name) for name in recipes.ANNOTATE]
    + [("curate", name) for name in recipes.CURATE]
    + [("train", name) for name in recipes.TRAIN],
)
def test_printed_config_loads_back_as_the_same_recipe(command, name, tmp_path):
    loaders = {"annotate": recipes.annotate_recipe, "curate": recipes.curate_recipe, "train": recipes.train_recipe}
    load_recipe = loaders[command]
    path = tmp_path / "my.yaml"

    path.write_text(recipes.dump_recipe(command, name, []))

    recipe = load_recipe(name, [])
    assert load_recipe(str(path), []) == (origin.inherit(recipe) if command == "train" else recipe)


def test_every_config_option_has_help_text():
    """Classes without any documented field, such as thresholds and sizes, are exempt: they are shown on one line."""
    config_classes: set[type] = set()

    def walk(annotation):
        for inner in typing.get_args(annotation):
            walk(inner)
        if isinstance(annotation, type) and issubclass(annotation, config.Config) and annotation not in config_classes:
            config_classes.add(annotation)
            for field in annotation.model_fields.values():
                walk(field.annotation)

    for recipe in (recipes.AnnotateRecipe, recipes.CurateRecipe, recipes.TrainRecipe):
        walk(recipe)

    undocumented = []
    for model in config_classes:
        fields = {name: field for name, field in model.model_fields.items() if name != "kind"}
        if help_texts := config.read_field_docstrings(model):
            plain = (name for name, field in fields.items() if name not in help_texts and "Config" not in _bases(field))
            undocumented += [f"{model.__name__}.{name}" for name in plain]
    assert undocumented == []


def _bases(field):
    inner = (field.annotation, *typing.get_args(field.annotation))
    return {base.__name__ for annotation in inner if isinstance(annotation, type) for base in annotation.__mro__}


@pytest.mark.parametrize("part", ["flow", "cameras", "depth"])
def test_every_labeling_method_can_be_selected_by_name(part):
    kinds = recipes.AnnotateRecipe.model_json_schema()["properties"][part]["discriminator"]["mapping"]
    for kind in kinds:
        command = [f"{part}.command=[python]"] if kind == "external" else []  # the one option without a default
        assert getattr(recipes.annotate_recipe("embedded", [f"{part}.kind={kind}", *command]), part).kind == kind


def test_set_changes_options():
    recipe = recipes.annotate_recipe("embedded", ["cut.frames=25", "store.codec=plain"])
    assert (recipe.cut.frames, recipe.store.codec) == (25, "plain")


def test_paper_recipe_cuts_clips_to_the_size_of_cogvideox():
    cut = recipes.ANNOTATE["paper"].cut
    assert (cut.frames, cut.fps, cut.height, cut.width) == (49, 8, 480, 720)


@pytest.mark.parametrize(
    ("name", "overrides", "words"),
    [
        ("embeded", [], "expected one of embedded"),
        ("missing.yaml", [], "no such file"),
        ("embedded", ["cut.frame=3"], "unknown option cut.frame"),
        ("embedded", ["cut"], "expected path.to.option=value"),
        ("embedded", ["cut.frames=many"], "cut.frames: .*found 'many'"),
        ("embedded", ["flow.kind=raft"], "dis"),
    ],
)
def test_mistyped_recipe_or_option_raises_an_error_that_explains_it(name, overrides, words):
    with pytest.raises(InputError, match=words):
        recipes.annotate_recipe(name, overrides)
