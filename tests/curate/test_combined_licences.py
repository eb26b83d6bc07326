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
        ("Pexels terms and conditions", False),
        ("MIT AND CC0-1.0", False),
        ("CC-BY-4.0 AND proprietary", True),
        (str(["CC-BY-4.0", "CC0-1.0"]), False),
        (str(["CC-BY-4.0", "proprietary"]), True),
    ],
)
def test_commercial_filter_requires_every_licence_of_a_clip_to_allow_commercial_use(name, is_refused):
    config = Licences(commercial_ok=True)
    assert bool(licences.refusal(config, name, [])) == is_refused
    assert bool(licences.refusal(config, "own", [name])) == is_refused


@pytest.mark.parametrize(
    ("allowed", "is_refused"), [(["cc*"], True), (["cc*", "MIT"], False), (["CC0-1.0 AND MIT"], False)]
)
def test_each_of_several_licences_must_be_allowed(allowed, is_refused):
    assert bool(licences.refusal(Licences(allowed=allowed), "CC0-1.0 AND MIT", [])) == is_refused
