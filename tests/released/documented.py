"""Lists the names that a checkout's manual gives to users. `make release` stores that list in documented.txt.

Each line is a kind and a name, such as `flag worldreel export --kept` or `import worldreel.shared.clip.RawDepth`.
"""

import re
from collections.abc import Iterator
from pathlib import Path

from tests.support.commits import PACKAGES

LIST = Path(__file__).with_name("documented.txt")
_FIRST_CELL = re.compile(r"^\| `([^`]+)` \|", re.MULTILINE)


def read_list() -> dict[str, list[str]]:
    """Returns the names of the last release's manual by their kind."""
    names: dict[str, list[str]] = {}
    for line in LIST.read_text().splitlines():
        kind, name = line.split(" ", 1)
        names.setdefault(kind, []).append(name)
    return names


def write_list(checkout: Path) -> None:
    names = {*find_in_reference(checkout), *_find_in_guides(checkout)}
    LIST.write_text("".join(f"{kind} {name}\n" for kind, name in sorted(names)))


def find_in_reference(checkout: Path) -> Iterator[tuple[str, str]]:
    """Yields the kind and the name of everything in the pages that `make reference` writes from the code."""
    for command, text in _read_sections(checkout, "commands"):
        yield "command", command
        flags = re.findall(r"--[\w-]+", " ".join(_FIRST_CELL.findall(text)))
        yield from (("flag", f"{command} {flag}") for flag in flags)

    for heading, text in _read_sections(checkout, "options"):
        if heading == "Built-in recipes":
            yield from (("recipe", name) for name in _FIRST_CELL.findall(text))
        else:
            yield from (("option", f"{heading.removeprefix('Options of ')} {name}") for name in _find_options(text))

    for check, text in _read_sections(checkout, "checks"):
        owner = check if check.isidentifier() else "retired"
        yield from (("score", f"{owner}.{score}") for score in _FIRST_CELL.findall(text))

    for name, text in _read_sections(checkout, "python-api"):
        yield "api", name
        yield from (("api", f"{name}.{cell.partition('(')[0]}") for cell in _FIRST_CELL.findall(text))
        for arguments in re.findall(rf"^{name}\((.*)\)$", text, re.MULTILINE):
            yield from (("api", f"{name}({argument}=)") for argument in re.findall(r"(?:^|, )(\w+)", arguments))


def read_source_text(checkout: Path) -> str:
    """Returns the text of all code that may read an environment variable or name a plug-in's group."""
    paths = (path for name in PACKAGES for path in (checkout / name).rglob("*") if path.suffix in (".py", ".sh"))
    return "\n".join(path.read_text() for path in (*paths, checkout / "Makefile"))


def _read_sections(checkout: Path, page: str) -> Iterator[tuple[str, str]]:
    """Yields the heading and the text of each section of a page of the reference."""
    for section in (checkout / "docs" / "reference" / f"{page}.md").read_text().split("\n## ")[1:]:
        heading, _, text = section.partition("\n")
        yield heading.strip("`"), text


def _find_options(text: str) -> Iterator[str]:
    """Yields the options of one command. Those of a method are followed by the option that selects it."""
    for part in f"\n{text}".split("\n### "):
        heading, _, table = part.partition("\n")
        names = _FIRST_CELL.findall(table)
        for shared in re.findall(r"^Options shared with \S.*?\): (.*)", table, re.MULTILINE):
            names += re.findall("`([^`]+)`", shared)

        if ".kind=" in heading:
            method = heading.strip("`")
            yield method
            names = [f"{name} with {method}" for name in names]
        yield from names


def _find_in_guides(checkout: Path) -> Iterator[tuple[str, str]]:
    """Yields the imports, files, scripts, environment variables and targets that the pages and examples name."""
    pages = (checkout / "README.md", *checkout.glob("docs/**/*.md"), *checkout.glob("examples/**/*.py"))
    text = "\n".join(page.read_text() for page in pages if page.name != "upgrading.md")  # it names what is gone
    packages = "|".join(PACKAGES)

    for module, members in re.findall(r"^from (worldreel[\w.]*) import (.*)", text, re.MULTILINE):
        yield from (("import", f"{module}.{member}") for member in members.split(", "))
    yield from (("import", name) for name in re.findall(rf"\bworldreel\.(?:{packages})(?:\.\w+)+", text))

    paths = re.findall(rf"\b(?:{packages}|constraints|examples)/[\w/.-]+\.\w+", text)
    yield from (("file", path) for path in paths if (checkout / path).is_file())

    scripts = (path.name.removeprefix("run_") for path in checkout.glob("annotate/drivers/run_*.py"))
    yield from (("script", script) for script in scripts if script in text)

    source = read_source_text(checkout)
    yield from (("variable", name) for name in re.findall(r"`([A-Z]+(?:_[A-Z0-9]+)+)[`=]", text) if name in source)
    yield from (("target", target) for target in re.findall(r"(?:`|^)make ([a-z][a-z-]+)", text, re.MULTILINE))
