"""A prompt that would not reach the model is refused."""

import pytest

from worldreel.pipelines.generate.generator import ClipGenerator
from worldreel.shared.errors import InputError
from worldreel.train.generate.lists import ImageList
from worldreel.train.generate.sampling import Sampler


@pytest.mark.parametrize(
    ("table", "is_refused"),
    [
        ("image,caption\na.png,a kite", True),
        ("image,promt\na.png,a kite", True),
        ("image,caption,prompt\na.png,a kite,a ball", False),
        ("image,notes\na.png,a kite", False),
        ("image,location\na.png,Paris", False),
        ("image,ext\na.png,png", False),
        ("image,text_prompt\na.png,a kite", True),
        ("image\na.png", False),
    ],
)
def test_prompts_in_a_column_of_another_name_are_refused(tmp_path, table, is_refused):
    (tmp_path / "list.csv").write_text(table)

    (item,) = ImageList(str(tmp_path / "list.csv")).items()

    assert ("Rename it to `prompt`" in item.refusal) == is_refused


@pytest.mark.slow
def test_negative_prompt_needs_guidance():
    with pytest.raises(InputError, match="Raise --guidance"):
        ClipGenerator(None, Sampler(negative_prompt="fog"))

    assert ClipGenerator(None, Sampler(negative_prompt="fog", guidance=2)).settings["negative_prompt"] == "fog"
    assert ClipGenerator(None, Sampler(negative_prompt="")).settings["guidance"] == 1
