"""A dress rehearsal of `paper`: sharded, in bfloat16, with accumulation, validation, previews, EMA, latent cache and a resume."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.support.training import rehearsal
from train.models import parts
from train.monitoring.log import read

STAGE_ENDS = [rehearsal.STEPS * number for number in (1, 2, 3)]


@pytest.fixture(scope="module")
def runs(root, tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("rehearsal")
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(Path(__file__).parents[2])}
    command = [sys.executable, rehearsal.__file__, root, folder]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-5000:]
    return folder


def checkpoint(run: Path, step: int) -> dict[str, torch.Tensor]:
    """Every tensor, joined from the rows of all ranks."""
    shards = [load_file(path) for path in sorted(run.glob(f"checkpoints/{step:08d}/*.safetensors"))]
    assert len(shards) == rehearsal.NUM_RANKS
    return {name: torch.cat([shard[name] for shard in shards if name in shard]) for name in shards[0]}


def test_the_rehearsal_does_all_that_the_recipe_asks_for(runs):
    run = runs / "full"
    assert [record["step"] for record in read(run / "metrics.jsonl") if "validation.total" in record] == STAGE_ENDS
    assert sorted(int(path.stem) for path in run.glob("samples/*.mp4")) == STAGE_ENDS
    starts = [event["step"] for event in read(run / "events.jsonl") if event["event"] == "start"]
    assert starts == [0, rehearsal.STEPS + 1]
    assert any(path.is_file() for path in (run / "latents").rglob("*"))


def test_each_stage_changes_every_tensor_that_it_trains_and_no_other(runs):
    built = parts.build(rehearsal.FULL.model)
    before = {
        f"model/{name}": parameter.detach()
        for network in ("dit", "dpt")
        for name, parameter in getattr(built, network).named_parameters(network)
    }
    for step, trained in zip(STAGE_ENDS, ("model/dit.", "model/dpt.", "model/")):
        after = checkpoint(runs / "full", step)
        assert {tensor.dtype for tensor in after.values()} == {torch.float32}
        changed = {name for name in before if not torch.equal(before[name], after[name])}
        assert changed == {name for name in before if name.startswith(trained)}, step
        before = {name: after[name] for name in before}


@pytest.mark.parametrize("step", STAGE_ENDS)
def test_validating_previewing_saving_and_resuming_change_no_weight(runs, step):
    """Nor an average or a moment of the optimizer."""
    full, plain = (checkpoint(runs / name, step) for name in ("full", "plain"))
    assert full.keys() == plain.keys()
    assert [name for name in full if not torch.equal(full[name], plain[name])] == []
