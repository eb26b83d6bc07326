"""Writes tests/released/wan/NAME.tar.xz: an unfinished run of a tiny Wan, which test_wan_run.py must resume.

python -m tests.released.add_wan               # of this checkout, named after its commit
python -m tests.released.add_wan CHECKOUT      # of another one
"""

import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

import diffusers
import torch
from safetensors.torch import load_file, save_file

from tests.released.add import CHECKS, CLIP, DECODER, HERE, LEFT_OUT, environment_for
from tests.support.training import tiny_bases

FOLDER = HERE / "wan"
CURATION = (*(f"checks.{name}=null" for name in CHECKS), "pixels.edge_px=2")
"""The pixel filter is not the default one, so that it enters the run's hashes."""
TRAINING = (
    "model.base=base",
    f"model.decoder={DECODER}",
    "model.sampling_steps=1",
    "phases.0.steps=2",
    "phases.1.steps=1",
    "phases.2.steps=1",
    "sizes=[{frames: 9, height: 32, width: 64}]",
    "splits=[train, validation, test]",
    "batch=1",
    "reading.workers=0",
    "preflight=false",
    "logging.every=1",
    "logging.bar=false",
)
COMMAND = ("train", "out", "run", "--recipe=wan-2.2", *(f"--set={option}" for option in TRAINING))
"""The command that starts the run, and that must resume it."""
STOP_AFTER_ONE_STEP = """
import contextlib, functools, threading
from worldreel.pipelines import cli
from worldreel.train import loop
stop = threading.Event()
stop.set()
loop.train = functools.partial(loop.train, stop=stop)
with contextlib.suppress(SystemExit):
    cli.run()
"""
PERIOD = 251
"""The base's weights repeat after this many values, so that they compress well."""


def add(checkout: Path) -> Path:
    commit = subprocess.check_output(["git", "-C", checkout, "rev-parse", "--short=7", "HEAD"], text=True).strip()
    target = FOLDER / f"{commit}.tar.xz"
    with tempfile.TemporaryDirectory() as temporary:
        work = Path(temporary) / commit
        (work / "videos").mkdir(parents=True)
        shutil.copy(HERE / "orbit.mp4", work / "videos")
        _write_base(work / "base")

        def run(*arguments: str, set_: tuple[str, ...] = ()) -> None:
            options = [f"--set={option}" for option in set_]
            environment = environment_for(checkout)
            subprocess.check_call([sys.executable, *arguments, *options], cwd=work, env=environment)

        run("-m", "worldreel.pipelines.cli", "annotate", "videos", "out", "--recipe=embedded", "--inline", set_=CLIP)
        run("-m", "worldreel.pipelines.cli", "curate", "out", set_=(*CURATION, "report.previews=0"))
        run("-c", STOP_AFTER_ONE_STEP, *COMMAND)
        assert [path.name for path in (work / "run" / "checkpoints").glob("0*")] == ["00000001"]

        left_out = (*LEFT_OUT, "videos", "targets.png")
        with tarfile.open(target, "w:xz", preset=9) as tar:
            tar.add(work, commit, filter=lambda info: None if Path(info.name).name in left_out else info)
    return target


def _write_base(folder: Path) -> None:
    """Saves a tiny Wan 2.2 with a still narrower transformer, because a checkpoint stores that three times."""
    tiny_bases.write("wan-2.2", folder)
    options = diffusers.WanTransformer3DModel.load_config(folder / "transformer")
    narrow = {"num_attention_heads": 1, "attention_head_dim": 8, "num_layers": 1, "ffn_dim": 8, "freq_dim": 8}
    shutil.rmtree(folder / "transformer")
    diffusers.WanTransformer3DModel.from_config(options | narrow).save_pretrained(folder / "transformer")

    for path in folder.glob("*/*.safetensors"):
        weights = {
            name: value.flatten()[torch.arange(value.numel()) % PERIOD].view_as(value)
            for name, value in load_file(path).items()
        }
        save_file(weights, path, metadata={"format": "pt"})


if __name__ == "__main__":
    path = add(Path(sys.argv[1] if len(sys.argv) > 1 else HERE.parents[1]).resolve())
    print(f"{path}: {path.stat().st_size / 1e3:.0f} kB")
