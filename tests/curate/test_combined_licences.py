import pytest

from worldreel.curate.config import Licences
from worldreel.curate.verdicts import licences


@pytest.mark.parametrize(
    ("name", "is_refused"),
    [
        ("CC-BY-4.0 AND CC-BY-NC-4.0", True),
        ("BSD-3-Clause, non-commercial use only", True),
        ("CC-BY-4.0 AND CC0-1.0", False),
        ("Pexels Licence", False),
    ],
)
def test_a_permissive_licence_does_not_hide_a_non_commercial_one(name, is_refused):
    config = Licences(commercial_ok=True)
    assert bool(licences.refusal(config, name, [])) == is_refused
    assert bool(licences.refusal(config, "own", [name])) == is_refused
