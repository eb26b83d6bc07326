"""The two tables that guide a reader through the source are true: the paper's parts, and the labeling stages."""

import ast
import re
from pathlib import Path

from worldreel.pipelines import recipes

ROOT = Path(__file__).resolve().parents[1]


def section(page: str, heading: str) -> str:
    return (ROOT / page).read_text().partition(f"## {heading}\n")[2].partition("\n## ")[0]


def defined_names(path: Path) -> set[str]:
    """Returns the functions, classes and constants at the top level of a module."""
    body = ast.parse(path.read_text()).body
    constants = {target.id for node in body if isinstance(node, ast.Assign) for target in node.targets}
    return constants | {node.name for node in body if isinstance(node, ast.FunctionDef | ast.ClassDef)}


def test_each_name_in_the_table_of_the_paper_is_defined_in_the_file_that_it_links_to():
    links = re.findall(r"\[([^]]+)\]\(\.\./([^)]+\.py)\)", section("docs/paper.md", "The paper in the code"))

    assert len(links) > 15
    for text, path in links:
        assert set(re.findall(r"`(\w+)`", text)) <= defined_names(ROOT / path), path


def test_each_equation_of_the_paper_leads_to_a_file_that_names_it():
    rows = re.findall(
        r"^\| Equation (\d).*?\]\(\.\./([^)]+)\)", section("docs/paper.md", "The paper in the code"), re.M
    )

    assert [number for number, _ in rows] == list("12345")
    for number, path in rows:
        assert f"equation {number}" in ast.get_docstring(ast.parse((ROOT / path).read_text())), path


def test_architecture_page_lists_the_labeling_stages_in_the_order_in_which_they_run():
    text = section("ARCHITECTURE.md", "The labeling stages")

    assert re.findall(r"^\| `(\w+)` \|", text, re.M) == [stage.name for stage in recipes.ANNOTATE["open"].plan.stages]
    for recipe in recipes.ANNOTATE.values():
        assert all(f"`{stage.name}`" in text for stage in recipe.plan.stages)
