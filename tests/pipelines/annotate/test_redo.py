"""Which labels a changed recipe keeps."""

from pathlib import Path

import numpy as np
import pytest

from annotate.depth.multiview import Multiview
from pipelines.annotate.redo import Earlier, kept_labels, label_keys, text_licences
from pipelines.recipes import annotate_recipe
from tests.support import scene


def kept(name: str, *changes: str, keys: dict[str, str] | None = None) -> set[str]:
    earlier = Earlier(shards_uri="", run="", keys=label_keys(annotate_recipe(name, [])) if keys is None else keys)
    return set(kept_labels(earlier, label_keys(annotate_recipe(name, changes)))) - {"camera_flags"}


@pytest.mark.parametrize(
    ("name", "change", "labels"),
    [
        ("embedded", "depth.max_rel_sigma=0.1", {"flow", "cameras", "dynamic"}),
        ("embedded", "flow.descents=8", set()),
        ("embedded", "store.codec=plain", {"flow", "cameras", "dynamic", "depth", "scene_flow"}),
        ("light", "depth.variant=B", {"flow"}),
        ("light", "motion.max_uncertainty=2", {"flow", "cameras", "dynamic", "depth"}),
    ],
)
def test_labels_are_kept_up_to_the_first_stage_that_reads_the_change(name: str, change: str, labels: set[str]) -> None:
    assert kept(name, change) == labels


def test_a_new_version_of_a_stage_redoes_its_labels_and_those_after_it(monkeypatch: pytest.MonkeyPatch) -> None:
    before = label_keys(annotate_recipe("embedded", []))
    monkeypatch.setattr(Multiview, "version", Multiview.version + 1)
    assert kept("embedded", keys=before) == {"flow", "cameras", "dynamic"}


def test_nothing_is_kept_of_a_release_that_stored_no_keys() -> None:
    assert kept("embedded", keys={}) == set()


def test_a_kept_caption_or_embedding_keeps_the_licence_of_its_model(tmp_path: Path) -> None:
    (tmp_path / "embedding.yaml").write_text(
        "embedding: {kind: transformers, model: mine, weights_licence: CC-BY-NC-4.0}"
    )
    earlier, clip = Earlier(shards_uri=str(tmp_path / "shards"), run="", keys={}), scene.tiny()
    assert text_licences(clip, earlier) == set()
    described = clip.with_(caption_source="a (b) (licence: Custom (v2))", embedding=np.ones(1, np.float32))
    assert text_licences(described, earlier) == {"Custom (v2)", "CC-BY-NC-4.0"}
