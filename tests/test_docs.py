"""README and docs are true: commands parse, options exist, links lead somewhere, code runs.

`make docs-check` runs the commands.
"""

import json
import re
import shlex
from pathlib import Path

import matplotlib as mpl
import pytest
import typer

from docs import generator
from tests.support import manual, scene
from tests.support.command import worldreel
from tests.support.commits import PACKAGES
from worldreel.pipelines import cli, recipes
from worldreel.shared import shards
from worldreel.shared.shards import index, selection

ROOT = Path(__file__).resolve().parents[1]
PAGES = [*manual.USER_PAGES, ROOT / "CONTRIBUTING.md", ROOT / "ARCHITECTURE.md", ROOT / "examples" / "README.md"]
RECIPES = {"annotate": recipes.annotate_recipe, "curate": recipes.curate_recipe, "train": recipes.train_recipe}


def commands(page: Path) -> list[str]:
    """Every `worldreel …` of a page's shell blocks, without comments."""
    lines = (line for example in manual.find_examples(page) for line in re.split(r"&&| \| ", example.command))
    matches = (re.search(r"(?:^|\(which )worldreel\)?\s([^>]*)", line.strip()) for line in lines)
    return [match[1] for match in matches if match]


def python_blocks(name: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```", (ROOT / "docs" / name).read_text(), re.MULTILINE | re.DOTALL)


@pytest.mark.parametrize("page", [p for p in PAGES if p.name != "extend.md"], ids=lambda page: page.name)
def test_documented_commands_use_only_existing_subcommands_and_options(page: Path) -> None:
    group = typer.main.get_command(cli.app)
    for line in commands(page):
        arguments = shlex.split(line, comments=True)
        command = group
        while hasattr(command, "commands"):
            assert arguments[0] in command.commands, line
            command = command.commands[arguments.pop(0)]

        params = command.make_context("worldreel", arguments).params  # raises for an option that there is not
        if load_recipe := RECIPES.get(command.name):
            recipe = params["recipe"] or ("tiny" if command.name == "train" else "default")
            recipe = "embedded" if recipe == "auto" else recipe
            recipe = "tiny" if recipe == "finetune" else recipe  # it has the same options, and needs no trained model
            source = [params["source"]] if command.name == "annotate" else []
            if not recipe.endswith(".yaml"):
                load_recipe(recipe, params["set_"], *source)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_relative_links_in_the_docs_point_to_existing_files(page: Path) -> None:
    for target in re.findall(r"\]\((?!https?:)([^)#]+)", page.read_text()):
        assert (page.parent / target).exists(), f"{page.name} links to {target}"


@pytest.mark.parametrize("page", [*PAGES, ROOT / "CHANGELOG.md"], ids=lambda page: page.name)
def test_links_to_sections_point_to_existing_headings(page: Path) -> None:
    for target, anchor in re.findall(r"\]\((?!https?:)([^)#]*)#([^)]+)\)", page.read_text()):
        headings = re.findall(r"^#+ (.*)", (page.parent / (target or page.name)).read_text(), re.MULTILINE)
        anchors = {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}
        assert anchor in anchors, f"{page.name} links to {target}#{anchor}"


def test_the_docs_include_or_link_every_example() -> None:
    text = "".join(page.read_text() for page in PAGES)
    examples = {str(path.relative_to(ROOT)) for path in (ROOT / "examples").rglob("*") if path.suffix in (".py", ".sh")}
    assert {example for example in examples if example.removeprefix("examples/") not in text} == set()
    assert "--8<--" not in text, "GitHub would show this line instead of the file"


def test_generated_pages_and_included_examples_are_current() -> None:
    stale = [path.name for path, text in generator.render().items() if path.read_text() != text]
    assert not stale, "run `make reference`"


@pytest.mark.parametrize("name", ["commands", "options", "checks", "python-api"])
def test_everything_in_the_reference_has_a_description(name: str) -> None:
    text = (ROOT / "docs" / "reference" / f"{name}.md").read_text()
    rows = [line.split("|") for line in text.splitlines() if line.startswith("| `")]
    assert len(rows) > 20
    assert [row[1] for row in rows if not row[2 if name == "checks" else -2].strip()] == []


def test_reference_of_options_begins_with_twenty_common_ones() -> None:
    introduction = (ROOT / "docs" / "reference" / "options.md").read_text().partition("\n## ")[0]
    assert len(re.findall(r"^\| `", introduction, re.MULTILINE)) == 20


def test_the_way_from_videos_to_a_model_is_one_short_page_that_needs_no_other() -> None:
    page = (ROOT / "docs" / "fine-tune.md").read_text()
    assert len(page.split()) < 900
    assert "](" not in page
    assert "(docs/fine-tune.md)" in (ROOT / "README.md").read_text()


def test_doc_pages_mentioned_in_the_source_code_exist() -> None:
    sources = (
        path
        for name in PACKAGES
        for path in (ROOT / name).rglob("*")
        if path.suffix in (".py", ".sh", ".yaml", ".html")
    )
    cited = {page for path in sources for page in re.findall(r"(?<![\w/])docs/[\w/-]+\.md", path.read_text())}
    assert len(cited) > 3
    assert {page for page in cited if not (ROOT / page).exists()} == set()


@pytest.mark.parametrize(
    ("shown", "is_match"),
    [
        ("Kept 1 of 1 clips in 2 min.\nReport: out/index.html", True),
        ("Kept 1 of 1 clips\n...", True),
        ("...\nReport: out/index.html", True),
        ("Kept 1 of 1 clips in 2 min.", False),
        ("Dropped 1 of 1 clips\n...", False),
        ("...\nReport: ...\nKept ...", False),
    ],
)
def test_documented_output_matches_real_output_apart_from_numbers_paths_and_ellipses(
    shown: str, is_match: bool
) -> None:
    assert manual.matches(shown, "Kept 20 of 1,000 clips in 3.5 s.\nReport: /data/a/index.html\n") == is_match


def test_help_shows_switches_without_a_value() -> None:
    text = worldreel("curate", "--help")
    assert "--dry-run" in text
    assert "bool" not in text.lower()


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a folder with the dataset `out`, which holds one synthetic clip."""
    folder = tmp_path_factory.mktemp("docs")
    clip = scene.tiny("orbit")
    shards.write_shard(
        folder / "out" / "shards", "a-00", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))]
    )
    return folder


def test_example_notebook_runs_without_errors(run: Path, monkeypatch: pytest.MonkeyPatch) -> None:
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
    assert "100% of the pixels have depth; scale: measured" in capsys.readouterr().out


def test_data_format_reference_lists_the_files_of_a_stored_clip() -> None:
    members = shards.encode(scene.tiny("orbit"), shards.Store())
    documented = (ROOT / "docs" / "reference" / "data-format.md").read_text()
    assert {m for m in members if f"`{m}`" not in documented and not m.startswith(("key_flow", "motion.key"))} == set()


def test_data_format_reference_lists_every_column_of_the_index_and_of_the_selection() -> None:
    page = (ROOT / "docs" / "reference" / "data-format.md").read_text()

    def list_columns(heading: str) -> set[str]:
        section = page.split(f"\n## {heading}\n")[1].partition("\n## ")[0]
        first_cells = re.findall(r"^\| (.*?) \|", section, re.MULTILINE)
        return set(re.findall(r"`(\w+)`", " ".join(first_cells)))

    assert set(index.INDEX.names) - list_columns("The index") == set()
    assert set(selection.CURATED.names) - set(index.INDEX.names) - list_columns("The selection") == set()


def test_architecture_page_names_every_folder_and_only_existing_paths() -> None:
    named = set(re.findall(rf"`((?:{'|'.join(PACKAGES)})/[\w/.]*)`", (ROOT / "ARCHITECTURE.md").read_text()))
    folders = {f"{name}/{path.parent.name}/" for name in PACKAGES for path in (ROOT / name).glob("*/__init__.py")}
    assert folders - named == set()
    assert [path for path in named if not (ROOT / path).exists()] == []
