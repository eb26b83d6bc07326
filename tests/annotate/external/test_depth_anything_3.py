"""The script of Depth Anything 3 says whether its depth is in meters."""

import sys
from pathlib import Path

import pytest

from tests.support import scene
from worldreel.annotate.external.annotators import External
from worldreel.annotate.flow.dis import Dis

API = """
import types, numpy as np
class DepthAnything3:
    from_pretrained = classmethod(lambda cls, name: cls())
    to = lambda self, device: self
    def inference(self, images):
        return types.SimpleNamespace(depth=np.ones((len(images), 14, 28)), extrinsics=None, is_metric=IS_METRIC)
"""


@pytest.mark.parametrize(("is_metric", "expected"), [("1", True), ("{}", False)])
def test_depth_anything_3_depth_is_metric_only_if_its_prediction_says_so(
    is_metric: str, expected: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    (tmp_path / "torch.py").write_text("class cuda:\n    is_available = bool")
    (tmp_path / "depth_anything_3").mkdir()
    (tmp_path / "depth_anything_3" / "api.py").write_text(API.replace("IS_METRIC", is_metric))

    annotate = External(command=(sys.executable, "depth_anything_3.py")).load()
    assert annotate(scene.tiny("orbit"), Dis().load()).raw_depth.metric is expected


def test_revised_model_script_raises_the_version_of_only_its_own_stage() -> None:
    changed, other = (External(command=("python", script)) for script in ("depth_anything_3.py", "map_anything.py"))
    assert changed.stages("depth")[0].version > other.stages("depth")[0].version
