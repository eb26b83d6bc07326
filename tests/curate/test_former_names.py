"""Checks that were written for earlier releases can still be loaded."""

import pytest

from worldreel.curate.check import WHOLE_CLIP


def test_a_check_can_import_the_former_name_of_whole_clip():
    with pytest.warns(DeprecationWarning, match="WHOLE_CLIP"):
        from worldreel.curate.check import CHOICE

    assert CHOICE == WHOLE_CLIP
