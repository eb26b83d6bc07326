"""Helpers for importer tests: load a scene as a worker would, and measure its distance from the ground truth."""

from pathlib import Path

import numpy as np

from tests.support.miniatures import drawing
from worldreel.annotate.datasets.dataset import Dataset, Scene, place_below
from worldreel.annotate.datasets.importing import clips as importing
from worldreel.annotate.datasets.importing import selfcheck
from worldreel.annotate.ingest.cut import Cut
from worldreel.shared.clip import AnnotatedClip


def cut(fps: float, frames: int = drawing.FRAMES, height: int = drawing.HEIGHT, width: int = drawing.WIDTH) -> Cut:
    return Cut(frames=frames, fps=fps, height=height, width=width)


def only_scene(dataset: Dataset, root: Path) -> Scene:
    (uri,) = dataset.scenes(str(root))
    dataset.refuse_excluded(uri, place_below(str(root), uri))
    return dataset.open(uri)


def clip(dataset: Dataset, root: Path, fps: float, scene: Scene | None = None, **size: int) -> AnnotatedClip:
    """Imports the only clip of a dataset's only scene, and asserts that it passes the importer's consistency checks."""
    scene = scene or only_scene(dataset, root)
    config = cut(fps, **size)
    (span,) = importing.cut_scene(scene, config, selfcheck.check_scene(scene))
    assert span.reason == ""
    return importing.load(scene, span, config, dataset.kind)


def point_error_mm(clip: AnnotatedClip, true: drawing.Truth, least_valid: float = 0.9) -> float:
    """Returns the largest 3-D error of the pixels with valid depth, whose share must be at least `least_valid`."""
    assert clip.depth is not None
    assert clip.depth.valid.mean() >= least_valid
    error = np.linalg.norm(clip.pointmap() - true.clip.pointmap(), axis=-1)
    return 1000 * float(error[clip.depth.valid].max())


def pose_error(clip: AnnotatedClip, true: drawing.Truth) -> float:
    assert clip.cameras is not None
    return float(np.abs(clip.cameras.world_from_cam - true.clip.cameras.world_from_cam).max())


def flow_error_px(clip: AnnotatedClip, true: drawing.Truth, where: np.ndarray | None = None) -> float:
    """Returns the largest error of the forward flow, over the pixels in `where` if it is given."""
    assert clip.flow is not None
    error = np.linalg.norm(clip.flow.forward - true.clip.flow.forward, axis=-1)
    return float(error[where].max() if where is not None else error.max())


def track_error_mm(clip: AnnotatedClip, true: drawing.Truth) -> float:
    """Returns the largest 3-D error of a clip's point tracks, which must be the true ones that are ever visible."""
    assert clip.tracks is not None
    p_world, visible, _ = drawing.tracks(true)
    seen = visible.any(0)
    first_from_world = np.linalg.inv(true.world_from_cam[0])
    expected = (p_world @ first_from_world[:3, :3].T + first_from_world[:3, 3])[:, seen]
    assert clip.tracks.p_world.shape == expected.shape
    error = np.linalg.norm(clip.tracks.p_world - expected, axis=-1)
    return 1000 * float(error[clip.tracks.valid].max())


def scene_flow_error_mm(clip: AnnotatedClip, true: drawing.Truth) -> float:
    """Returns the largest scene flow error at valid pixels, and asserts that static pixels have no scene flow."""
    assert clip.motion is not None
    valid = clip.motion.scene_flow_valid
    assert valid.any()
    assert not clip.motion.scene_flow[~clip.motion.dynamic[:-1]].any()
    error = np.linalg.norm(clip.motion.scene_flow - true.clip.motion.scene_flow, axis=-1)
    return 1000 * float(error[valid].max())
