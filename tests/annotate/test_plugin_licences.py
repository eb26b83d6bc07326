"""A plug-in has only the licence that it states."""

from typing import ClassVar

import pytest

from worldreel.annotate.annotator import Annotator
from worldreel.annotate.datasets.dataset import Choice
from worldreel.annotate.depth.moge2 import MoGe2
from worldreel.annotate.flow.dis import Dis


def licences(annotator: Annotator, key: str = "flow") -> set[str]:
    return {stage.licence for stage in annotator.stages(key)}


@pytest.mark.parametrize(
    ("base", "key"),
    [*((Annotator, key) for key in ("flow", "boxes")), (MoGe2, "depth"), (Dis, "flow")],
)
def test_annotator_that_states_no_licence_has_an_unknown_one(base, key):
    class Silent(base):
        pass

    assert licences(Silent(), key) == {"unknown"}


def test_annotator_inherits_a_licence_that_its_own_package_states():
    class Stated(Annotator):
        licence: ClassVar = "MIT"

    class Variant(Stated):
        pass

    assert licences(Stated()) == licences(Variant()) == {"MIT"}


def test_annotator_inherits_the_licence_of_a_later_base_class():
    class Licensed:
        licence: ClassVar = "MIT"

    class Mixed(Annotator, Licensed):
        pass

    assert licences(Mixed()) == {"MIT"}


def test_dataset_reader_that_states_no_licence_has_none():
    class Scans(Choice):
        pass

    assert Scans().licence == ""
