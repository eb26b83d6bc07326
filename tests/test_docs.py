"""README and docs are true: commands parse, options exist, links lead somewhere, code runs. `make docs-check` runs the commands."""

import json
import re
import shlex
from pathlib import Path

import matplotlib as mpl
import numpy as np
import pytest
import typer

from tests.support import scene
from worldreel.pipelines import cli, recipes
from worldreel.shared import read_member, shards

ROOT = Path(__file__).resolve().parents[1]
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "ARCHITECTURE.md", *sorted((ROOT / "docs").glob("*.md"))]
RECIPES = {"annotate": recipes.annotate_recipe, "curate": recipes.curate_recipe, "train": recipes.train_recipe}


def commands(page: Path) -> list[str]:
    """Every `worldreel …` of a page's shell blocks, without comments."""
    blocks = re.findall(r"^```bash\n(.*?)^```", page.read_text(), re.MULTILINE | re.DOTALL)
    lines = (line for block in blocks for line in re.split(r"\n|&&", block.replace("\\\n", " ")))
    found = (re.search(r"(?:^|\(which )worldreel\)?\s([^>]*)", line.strip()) for line in lines)
    return [match[1] for match in found if match]


def python_blocks(name: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", (ROOT / "docs" / name).read_text(), re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", [p for p in PAGES if p.name != "extend.md"], ids=lambda page: page.name)
def test_commands_and_options_exist(page: Path) -> None:
    group = typer.main.get_command(cli.app)
    for line in commands(page):
        arguments = shlex.split(line, comments=True)
        command = group
        while hasattr(command, "commands"):
            assert arguments[0] in command.commands, line
            command = command.commands[arguments.pop(0)]
        given = command.make_context("worldreel", arguments).params  # raises for an option that there is not
        if make := RECIPES.get(command.name):
            recipe = given["recipe"] or "default"
            recipe = "embedded" if recipe == "auto" else recipe
            source = [given["source"]] if command.name == "annotate" else []
            if not recipe.endswith(".yaml"):
                make(recipe, given["set_"], *source)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\((?!https?:)([^)#]+)", page.read_text()):
        assert (page.parent / target).exists(), f"{page.name} links to {target}"


def test_the_docs_include_or_link_every_example() -> None:
    text = "".join(page.read_text() for page in PAGES)
    examples = {str(path.relative_to(ROOT)) for path in (ROOT / "examples").rglob("*") if path.suffix in (".py", ".sh")}
    assert {example for example in examples if example not in text} == set()
    assert all((ROOT / name).is_file() for name in re.findall(r'^--8<-- "(.*)"', text, re.MULTILINE))


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_no_page_is_longer_than_three_screens(page: Path) -> None:
    assert len(page.read_text().splitlines()) <= 150


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("docs")
    clip = scene.tiny("orbit")
    shards.write_shard(
        folder / "out" / "shards", "a-00", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))]
    )
    return folder


def test_the_notebook_runs(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(run)
    mpl.use("Agg")
    names: dict[str, object] = {}
    for cell in json.loads((ROOT / "docs" / "open_a_shard.ipynb").read_text())["cells"]:
        if cell["cell_type"] == "code":
            exec("".join(cell["source"]), names)
    mpl.pyplot.close("all")


def test_the_quickstart_reads_depth(
    run: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(run)
    exec(python_blocks("index.md")[0], {})
    assert "100% of the pixels have depth, in meters" in capsys.readouterr().out


def test_the_reader_of_the_data_format_reads(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(__import__("sys").modules, "read_member", read_member)
    names: dict[str, object] = {}
    exec(python_blocks("data-format.md")[0], names)
    (found,) = names["clips"](str(run / "out" / "shards" / "a-00.tar")).values()
    (clip,) = shards.read_clips(run / "out")
    np.testing.assert_allclose(found["depth.wrz"], np.where(clip.depth.valid, clip.depth.z, 0), rtol=1e-6)
    np.testing.assert_allclose(found["cameras.npz"]["intrinsics"], clip.cameras.intrinsics)
    documented = (ROOT / "docs" / "data-format.md").read_text()
    assert {m for m in found if f"`{m}`" not in documented and not m.startswith(("key_flow", "motion.key"))} == set()


def test_the_map_of_the_code_names_every_folder_and_only_what_exists() -> None:
    packages = ("annotate", "curate", "pipelines", "shared", "train")
    named = set(re.findall(rf"`((?:{'|'.join(packages)})/[\w/.]*)`", (ROOT / "ARCHITECTURE.md").read_text()))
    folders = {f"{name}/{path.parent.name}/" for name in packages for path in (ROOT / name).glob("*/__init__.py")}
    assert folders - named == set()
    assert [path for path in named if not (ROOT / path).exists()] == []
