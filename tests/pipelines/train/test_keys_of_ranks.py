"""The ranks on a cluster get only the keys that their run uses."""

from pathlib import Path

import pytest

from worldreel.pipelines import recipes
from worldreel.pipelines.engine import keys
from worldreel.pipelines.train import run


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("model.base=tiny", keys.NONE),
        ("model.base=local/base", keys.NONE),
        ("model.base=someone/base", keys.HUB),
        ("latent_cache=s3://bucket/latents", keys.S3),
    ],
)
def test_ranks_get_the_keys_of_their_base_and_their_buckets(
    option: str, expected: frozenset[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("local/base").mkdir(parents=True)

    assert run._find_needed_keys(recipes.train_recipe("tiny", [option]), ["out", "run"]) == expected
