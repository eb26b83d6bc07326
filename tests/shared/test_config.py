"""Loading, overriding, validating and saving recipes."""

from pathlib import Path
from typing import Annotated, Literal

import pytest
from pydantic import Field

from worldreel.shared import config
from worldreel.shared.config import Config
from worldreel.shared.errors import InputError


class Fast(Config):
    kind: Literal["fast"] = "fast"
    window: Annotated[int, Field(ge=1)] = 4
    """Frames."""


class Fine(Config):
    kind: Literal["fine"] = "fine"
    level: Annotated[int, Field(ge=0, le=9)] = 9
    weights: Path | None = None


class Checks(Config):
    flow: Fast | None = Fast()
    rigid: Fine | None = None


class Recipe(Config):
    depth: Annotated[Fast | Fine, Field(discriminator="kind")] = Fast()
    checks: Checks = Checks()
    fps: float = 8.0
    sizes: tuple[int, ...] = (240, 368)
    name: str = "é"


def refused(tree: dict | Path | Recipe, overrides: tuple[str, ...] = ()) -> str:
    with pytest.raises(InputError, match=r".") as error:
        config.load(Recipe, tree, list(overrides))
    assert "\n" not in str(error.value)
    return str(error.value)


@pytest.mark.parametrize(
    "recipe",
    [
        Recipe(),
        Recipe(depth=Fine(level=3, weights=Path("/a b/c.pt"))),
        Recipe(checks=Checks(flow=None, rigid=Fine()), fps=29.97, sizes=()),
        Recipe(name="yes: 'no' # 1e3\n- x", fps=1e-12),
        Recipe(name="1e3"),
        Recipe(name=""),
    ],
)
def test_a_saved_recipe_loads_back_equal(recipe: Recipe, tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text(config.dump(recipe), encoding="utf-8")
    assert config.load(Recipe, tmp_path / "recipe.yaml") == recipe
    assert config.load(Recipe, recipe) == recipe
    assert config.load(Recipe, recipe.model_dump(mode="json")) == recipe


@pytest.mark.parametrize(
    ("tree", "sentence"),
    [
        ({"fsp": 8}, "recipe: unknown option fsp"),
        ({"depth": {"kind": "fast", "windw": 4}}, "recipe: unknown option depth.windw"),
        ({"checks": {"flow": {"kind": "fast", "x": 1}}}, "recipe: unknown option checks.flow.x"),
        (
            {"depth": {"kind": "fast", "window": 0}},
            "recipe: depth.window: input should be greater than or equal to 1, found 0",
        ),
        ({"depth": {"kind": "slow"}}, "'slow' found using 'kind'"),
        ({"depth": {"window": 4}}, "recipe: depth: expected a `kind` that selects the method"),
        ({"fps": "many"}, "recipe: fps: input should be a valid number"),
        ({"fps": "many", "name": 5}, "(and 1 more)"),
    ],
)
def test_invalid_option_is_rejected_with_its_dotted_path(tree: dict, sentence: str) -> None:
    assert sentence in refused(tree)


def test_misspelled_option_gets_a_suggestion() -> None:
    assert refused({"depth": {"kind": "fast", "windw": 4}}).endswith("depth.windw, did you mean depth.window?")
    assert refused({"xyzzy": 4}).endswith("unknown option xyzzy")


@pytest.mark.parametrize(
    ("name", "meant"),
    [("windows", "depth.window"), ("wnidow", "depth.window"), ("now", None), ("label", None)],
)
def test_unknown_option_gets_a_suggestion_only_for_a_typo(name: str, meant: str | None) -> None:
    """Sharing some letters, as `label` does with `level`, is not enough."""
    assert refused({name: 4}).endswith(f"unknown option {name}" + (f", did you mean {meant}?" if meant else ""))


def test_suggestion_for_an_unknown_option_has_the_full_path() -> None:
    assert refused({"flow": None}).endswith("unknown option flow, did you mean checks.flow?")
    assert refused({"checks": {"rigid": {"kind": "fine", "levl": 1}}}).endswith("did you mean checks.rigid.level?")
    wrong = "depth.kind=fine", "depth.window=4"
    assert "did you mean depth.window" not in refused(Recipe(), wrong)  # of another choice


def test_unknown_kind_error_lists_the_valid_kinds() -> None:
    assert "'fast', 'fine'" in refused({"depth": {"kind": "slow"}})


@pytest.mark.parametrize(
    ("overrides", "expected"),
    [
        (["depth.window=8"], Recipe(depth=Fast(window=8))),
        (["depth={kind: fine, level: 2}"], Recipe(depth=Fine(level=2))),
        (["depth.kind=fine"], Recipe(depth=Fine())),
        (["depth.kind=fine", "depth.level=2"], Recipe(depth=Fine(level=2))),
        (["depth.level=2", "depth.kind=fine"], Recipe(depth=Fine(level=2))),
        (["depth.window=8", "depth.kind=fast"], Recipe(depth=Fast(window=8))),
        (["checks.flow=null"], Recipe(checks=Checks(flow=None))),
        (["checks.rigid.level=1"], Recipe(checks=Checks(rigid=Fine(level=1)))),
        (["sizes=[480, 720]"], Recipe(sizes=(480, 720))),
        (["name='a=b'"], Recipe(name="a=b")),
        (["fps=1e-3"], Recipe(fps=1e-3)),
        (["fps=4", "fps=5"], Recipe(fps=5)),
        (["sizes.1=9"], Recipe(sizes=(240, 9))),
        (["name="], None),
    ],
)
def test_command_line_overrides_change_the_named_options(overrides: list[str], expected: Recipe | None) -> None:
    if expected is None:
        assert "name: input should be a valid string" in refused(Recipe(), tuple(overrides))
    else:
        assert config.load(Recipe, Recipe(), overrides) == expected


@pytest.mark.parametrize(
    ("override", "sentence"),
    [
        ("fps", "--set fps: expected path.to.option=value"),
        ("=8", "--set =8: expected path.to.option=value"),
        ("fps.x=8", "--set fps.x=8: fps is a value, not a group of options"),
        ("depth.kind=slow", "'slow' found using 'kind'"),
        ("depth.windw=8", "unknown option depth.windw"),
        ("sizes=[1", "--set sizes=[1: not YAML"),
        ("sizes.3=1", "--set sizes.3=1: 3 is not an index of this list of 2 entries; indices start at 0"),
        ("sizes.x=1", "--set sizes.x=1: x is not an index of this list of 2 entries; indices start at 0"),
        ("sizes.0.x=1", "--set sizes.0.x=1: sizes.0 is a value, not a group of options"),
        ("fps=", "fps: input should be a valid number, found None"),
        ("a..b=1", "unknown option a"),
    ],
)
def test_invalid_command_line_override_is_rejected_with_the_reason(override: str, sentence: str) -> None:
    assert sentence in refused(Recipe(), (override,))


def test_overrides_do_not_modify_the_base_dictionary() -> None:
    base = {"depth": {"kind": "fast", "window": 2}}
    assert config.load(Recipe, base, ["depth.window=9"]) == Recipe(depth=Fast(window=9))
    assert base == {"depth": {"kind": "fast", "window": 2}}


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        ("fps: [1", "not YAML"),
        ("- a\n- b", "holds list, expected a mapping of options"),
        ("8", "holds int, expected a mapping of options"),
        ("fsp: 8", "unknown option fsp"),
        ("!!python/object/apply:os.system [true]", "not YAML"),
        ("fps: \xff", "fps: input should be a valid number"),
    ],
)
def test_invalid_config_file_is_rejected_with_its_path_and_the_reason(
    content: str, sentence: str, tmp_path: Path
) -> None:
    path = tmp_path / "recipe.yaml"
    path.write_text(content, encoding="utf-8")
    assert refused(path).startswith(f"{path}: ")
    assert sentence in refused(path)


def test_loading_rejects_a_folder_and_missing_binary_or_empty_files(tmp_path: Path) -> None:
    assert "no such file" in refused(tmp_path / "missing.yaml")
    assert "no such file, but a folder" in refused(tmp_path)
    (tmp_path / "recipe.yaml").write_bytes(b"\xff\xfe\x00\x01")
    assert str(tmp_path / "recipe.yaml") in refused(tmp_path / "recipe.yaml")
    (tmp_path / "empty.yaml").write_text("")
    assert "expected a mapping of options" in refused(tmp_path / "empty.yaml")


@pytest.mark.parametrize(
    ("content", "sentence"),
    [
        ("fps: " + "[" * 10_000, "is nested deeper than 20 levels"),
        ("fps: " + "{a: " * 900 + "1" + "}" * 900, "is nested deeper than 20 levels"),
        (
            "a0: &a0 [1]\n" + "".join(f"a{i}: &a{i} [{f'*a{i - 1}, ' * 9}]\n" for i in range(1, 9)),
            "holds more than 20,000 values",
        ),
        ("fps: &a [*a]", "is nested deeper than 20 levels"),
        ("fps: 8\n" + "# \n" * 100_000, "has 292 kB, expected 256 kB at most"),
        ("fps: [" + "1, " * 1_000 + "]", "fps: input should be a valid number"),
    ],
    ids=["lists", "mappings", "aliases", "an alias of itself", "size", "a long value"],
)
def test_oversized_or_deeply_nested_yaml_is_rejected_with_a_short_message(
    content: str, sentence: str, tmp_path: Path
) -> None:
    path = tmp_path / "recipe.yaml"
    path.write_text(content)
    assert sentence in refused(path)
    assert len(refused(path)) < 600


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_file_loads_with_windows_encodings_and_line_endings(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_bytes("# für später\r\nfps: 4\r\nname: é\r\n".encode(encoding))
    assert config.load(Recipe, tmp_path / "recipe.yaml") == Recipe(fps=4, name="é")


def test_override_applies_to_a_default_group_that_the_file_omits(tmp_path: Path) -> None:
    path = tmp_path / "recipe.yaml"
    path.write_text("fps: 4")
    assert config.load(Recipe, path, ["depth.window=8"]) == Recipe(fps=4, depth=Fast(window=8))


@pytest.mark.parametrize(
    "recipe", [Recipe(), Recipe(depth=Fine(weights=Path("a: b")), checks=Checks(flow=None), fps=1)]
)
def test_yaml_with_help_comments_loads_back_equal(recipe: Recipe, tmp_path: Path) -> None:
    (tmp_path / "recipe.yaml").write_text(config.dump_with_help(recipe), encoding="utf-8")
    assert config.load(Recipe, tmp_path / "recipe.yaml") == recipe


def test_help_comment_shows_meaning_range_and_default() -> None:
    message = config.dump_with_help(Recipe(depth=Fast(window=8)))
    assert "  # Frames. [from 1; default 4]\n  window: 8\n" in message
    assert "  # [fast or fine]\n  kind: fast\n" in message


def test_config_is_immutable() -> None:
    fast = Fast()
    with pytest.raises(ValueError, match="frozen"):
        fast.window = 5  # pyright: ignore[reportAttributeAccessIssue]


def test_changed_copy_of_a_config_is_validated() -> None:
    fast = Fast()
    assert fast.changed(window=7) == Fast(window=7)
    with pytest.raises(ValueError, match="greater than or equal to 1"):
        fast.changed(window=0)
    with pytest.raises(ValueError, match="windw"):
        fast.changed(windw=7)


def test_docstrings_become_help() -> None:
    assert config.read_field_docstrings(Fast)["window"] == "Frames."


def test_a_tilde_in_any_option_is_the_home_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    recipe = config.load(Recipe, Recipe(), ["name=~/a", "depth.kind=fine", "depth.weights=~/b"])
    assert (recipe.name, recipe.depth.weights) == (f"{tmp_path}/a", tmp_path / "b")
    assert Recipe(name="~ 5 dogs").name == "~ 5 dogs"


def test_a_yaml_error_names_its_line(tmp_path):
    (tmp_path / "a.yaml").write_text("checks:\n\tflow: null\n")
    assert "in line 2" in refused(tmp_path / "a.yaml")
