"""Generates clips with three models, and records their arrays, scores, provenance and IDs.

Its argument is the folder that `write_models.py` has written.
"""

import shutil
import sys
from pathlib import Path

import numpy as np

import worldreel
from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.record import Record
from tests.support.observing import list_fields, prepare
from worldreel import AnnotatedClip

IMAGE = Path(worldreel.__file__).parent / "train" / "weights" / "rooms" / "room.png"
PROMPT = "a red ball rolls to the left, a blue box slides away, the camera pans right"
PROMPT_OF_RESTING_OBJECT = "a blue box slides away"
"""With it, the included model predicts a moving object without scene flow, which is what `--match-objects` changes."""
OUT = Path("generated")
CAMERA_PATH = Path("camera.npz")


def list_commands(models: str) -> dict[str, list[object]]:
    """Returns the arguments of `generate` for each clip. They may override the prompt."""
    unsharpened = [OUT, "--no-render", f"--prompt={PROMPT_OF_RESTING_OBJECT}"]
    # Its motion mask is empty, so gating would hide the scene flow.
    plain = [f"{models}/plain", OUT, "--steps=2", "--no-gate"]
    renderer = [f"{models}/renderer", OUT, "--steps=1", "--guidance=1"]
    return {
        "included model": [OUT],
        "included model, --no-render": unsharpened,
        "included model, --match-objects": [*unsharpened, "--match-objects"],
        "included model, long": [OUT, "--frames=45", "--then=the camera pans left"],
        "included model, short, with a camera path": [OUT, "--frames=9", f"--camera={CAMERA_PATH}"],
        "plain model": plain,
        "plain model, long": [*plain, "--frames=17"],
        "model with a renderer": renderer,
        "model with a renderer, long": [*renderer, "--frames=21", "--overlap=9"],
    }


def write_camera_path() -> None:
    """Writes nine frames of a camera that moves to the right."""
    poses = np.tile(np.eye(4), (9, 1, 1))
    poses[:, 0, 3] = np.linspace(0, 0.05, 9)
    np.savez(CAMERA_PATH, poses=poses, intrinsics=np.tile([[160.0, 0, 96], [0, 160, 64], [0, 0, 1]], (9, 1, 1)))


def observe_clip(name: str, clip: AnnotatedClip) -> Record:
    fields = dict(list_fields(clip))
    scores = fields.pop("scores")
    provenance = fields.pop("provenance")
    return {
        f"{name}: clip": fields,
        f"{name}: scores": dict(scores),
        f"{name}: provenance": {
            f"{stage}.{key}": value for stage, facts in provenance.items() for key, value in facts.items()
        },
    }


def observe(models: str) -> Record:
    write_camera_path()
    seen = {}
    for name, arguments in list_commands(models).items():
        prepare("generate", f"--image={IMAGE}", f"--prompt={PROMPT}", *arguments)
        (clip,) = worldreel.read_clips(OUT)
        seen |= observe_clip(name, clip)
        shutil.rmtree(OUT)

    options = {"steps": 2, "seed": 1, "method": "dpm", "gate_scene_flow": False}
    (clip,) = worldreel.generate([(IMAGE, PROMPT)], OUT, run=f"{models}/plain", **options)
    seen |= observe_clip("plain model, worldreel.generate", clip)
    shutil.rmtree(OUT)
    return seen


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))
