"""Runs the training scenarios on two ranks in one launch, because starting the ranks takes longer than training.

FOLDER/NAME is the recipe of that name in `ranks.RECIPES`. FOLDER/full is `paper` at a tiny size, with an interruption
in the second stage, and FOLDER/plain the same without validation, previews, latent cache, preflight and interruption.
Runs that must fail leave what each rank reported in FOLDER/NAME-RANK.txt.
"""

import shutil
import sys
import threading
from contextlib import ExitStack, nullcontext
from pathlib import Path
from unittest.mock import patch

import torch

from tests.support.processes import forked
from tests.support.training import ranks, runs
from worldreel.shared.errors import InputError, StorageError
from worldreel.train import loop
from worldreel.train.config import ModelConfig, Size
from worldreel.train.config.recipes import PAPER
from worldreel.train.data import reader
from worldreel.train.encoding import latents
from worldreel.train.forecast import flops
from worldreel.train.run.callbacks import images, previews
from worldreel.train.step import parallel

NUM_RANKS = 2
STEPS = 2
"""The steps of each stage. As in `paper`, every stage ends on a step with validation and a checkpoint."""
PRECISION = "bfloat16" if torch.cpu._is_avx512_bf16_supported() else "float32"
"""bfloat16 as on a GPU, unless this CPU would take minutes to emulate it. The recipe `half` always uses it."""

FULL = PAPER.changed(
    model=ModelConfig(),
    sizes=(Size(frames=9, height=16, width=48),),  # any smaller, and the DPT's coarsest map is one pixel
    batch=NUM_RANKS,
    # the last stage, which trains both networks, accumulates gradients
    phases=tuple(
        phase.changed(steps=STEPS, batch=samples * NUM_RANKS) for phase, samples in zip(PAPER.phases, (1, 1, 2))
    ),
    adam=PAPER.adam.changed(warmup_steps=1, ema_decay=0.999),
    reading=PAPER.reading.changed(workers=0),
    parallel=PAPER.parallel.changed(precision=PRECISION, compile=False),  # compiling would take minutes
    checkpoints=PAPER.checkpoints.changed(every=STEPS, keep=4),
    logging=PAPER.logging.changed(
        every=1, validate_every=STEPS, num_validation=1, sample_every=STEPS, tensorboard=False, bar=False
    ),
)
PLAIN = FULL.changed(logging=FULL.logging.changed(validate_every=0, sample_every=0), latent_cache="", preflight=False)
DAMAGED = ranks.quick(("generator", 6), batch=2)
"""Two epochs. The storage of the second rank fails in the fourth step."""
CURED = ranks.DIVERGING.changed(phases=ranks.quick(("generator", 2), ("generator", 2)).phases)
OWN_VAE = ranks.quick(("autoencoder", 1), ("decoder", 7), batch=2, reading=ranks.BASE.reading.changed(memory_gb=1))
"""In the fourth step only one rank remembers the latent of its sample, because the other's is damaged.

The decoder needs more steps than there are clips (six), or else a rank keeps nothing in memory.
"""
END_LIKE_STAGES = ("muon", "two", "validated")
"""These recipes have the layout and precision of `stages`, so that run covers what follows their last step."""


def launch(root: Path, damaged: Path, folder: Path) -> None:
    """Runs this file's training scenarios on two ranks with `accelerate launch`, and asserts that they succeed.

    `root` is an intact dataset folder, and `damaged` is one with a corrupted clip. The runs are written to `folder`.
    """
    forked.run(_run_accelerate, str(root), str(damaged), str(folder))


def _run_accelerate(*folders: str) -> None:
    from accelerate.commands.launch import launch_command, launch_command_parser

    options = f"--multi_gpu --num_processes={NUM_RANKS} --num_machines=1 --mixed_precision=no --dynamo_backend=no"
    arguments = launch_command_parser().parse_args([*options.split(), "--main_process_port=0", __file__, *folders])
    # Accelerate passes these options on to torchrun, whose ranks then inherit the imported trainer.
    arguments.start_method = "fork"
    arguments.run_path = True
    launch_command(arguments)


def main(root: str, damaged: str, folder: str) -> None:
    """Runs every scenario as one of the two ranks, and leaves the results in `folder` for the tests to check."""

    def fail(recipe, name):
        try:
            loop.train(recipe, damaged, f"{folder}/{name}")
        except (InputError, StorageError) as error:
            Path(f"{folder}/{name}-{world.rank}.txt").write_text(str(error))

    def go_back(run):
        """Checks that a diverged run that is rolled back, preempted and restarted is not rolled back a second time."""
        if world.is_first:
            shutil.copytree(f"{folder}/diverged", run)
        world.wait()

        stop.set()
        assert loop.train(CURED, damaged, str(run), stop, back_to=2).step == 3
        assert loop.train(CURED, damaged, str(run), back_to=2).finished
        world.wait()

        assert [event["step"] for event in runs.events(run, "start")] == [0, 2, 3]
        assert runs.saved_steps(run) == [4]
        assert max(loss for _, loss in runs.losses(run)) < 5

    def read(self, item, plain=reader.Samples.__getitem__):
        if world.rank == 1 and item == 3:
            raise StorageError("the bucket is gone")
        return plain(self, item)

    torch.set_num_threads(1)
    forked.schedule_as_batch_job()
    previews.NUM_STEPS = 1
    flops.decoder_forward = lambda *_: 1.0  # only the logged speed needs it, and counting takes a second
    with parallel.join() as world, ExitStack() as patches:  # once: ranks cannot leave and meet again at the same port
        assert loop.train(ranks.RECIPES["stages"], root, f"{folder}/stages").finished

        # The other runs share their process groups, because each of gloo's groups has a thread that keeps polling.
        patches.enter_context(patch.object(parallel, "join", lambda: nullcontext(world)))
        # The first run has drawn the targets.
        patches.enter_context(patch.object(images.TargetsImage, "on_run_start", lambda _: None))
        for name in [name for name in ranks.RECIPES if name not in ("stages", "odd")]:
            with runs.only_steps() if name in END_LIKE_STAGES else nullcontext():
                assert loop.train(ranks.RECIPES[name], root, f"{folder}/{name}").finished

        stop = threading.Event()
        # the first preview asks for the stop, so the first step of the second stage is the last before the interruption
        assert loop.train(FULL, root, f"{folder}/full", stop, show=lambda *_: stop.set()).step == STEPS + 1
        assert loop.train(FULL, root, f"{folder}/full").finished
        with runs.only_steps():
            assert loop.train(PLAIN, root, f"{folder}/plain").finished

        fail(ranks.DIVERGING, "diverged")
        go_back(Path(folder, "back"))

        with patch.object(reader.Samples, "__getitem__", read):
            fail(DAMAGED, "damaged")
        assert loop.train(DAMAGED, damaged, f"{folder}/damaged").finished
        assert loop.train(OWN_VAE, damaged, f"{folder}/own_vae").finished

        for name, cache in {"one_cache": "latents", "two_caches": f"{folder}/disk{world.rank}"}.items():
            with patch.object(latents, "encode_batch", wraps=latents.encode_batch) as encode:
                assert loop.train(DAMAGED.changed(latent_cache=cache), damaged, f"{folder}/{name}").finished
            clip_ids = [call.args[1].ids[0] for call in encode.call_args_list if call.args[1].weight.any()]
            Path(f"{folder}/{name}-{world.rank}.txt").write_text(" ".join(clip_ids))


if __name__ == "__main__":
    main(*sys.argv[1:])
