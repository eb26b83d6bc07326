"""Every name in the last release's manual still exists. `make release` lists them in documented.txt."""

import pkgutil
import re
from collections.abc import Callable

import pytest

from tests.released import documented
from tests.support.commits import ROOT
from worldreel.annotate.drivers import SCRIPTS

NAMES = documented.read_list()


def can_import(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


def choose_test(kind: str) -> Callable[[str], object]:
    """Returns the function that tells whether a name of this kind exists."""
    match kind:
        case "import":
            return can_import
        case "file":
            return lambda path: (ROOT / path).is_file()
        case "script":
            return SCRIPTS.__contains__
        case "variable":
            return documented.read_source_text(ROOT).__contains__
        case "target":
            return lambda target: re.search(rf"^{target}:", (ROOT / "Makefile").read_text(), re.MULTILINE)

    # test_docs.py checks that the reference is what the code gives.
    reference = set(documented.find_in_reference(ROOT))
    return lambda name: (kind, name) in reference


@pytest.mark.parametrize("kind", NAMES)
def test_every_name_in_the_manual_of_the_last_release_exists(kind: str) -> None:
    exists = choose_test(kind)
    assert [name for name in NAMES[kind] if not exists(name)] == []
