"""Records the text of `worldreel train --dry-run`, without what depends on a clock or on the free disk space.

Its argument is the folder that `write_datasets.py` has written.
"""

import re
import sys
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.record import Record
from worldreel.pipelines import cli

UNRENDERED = "rooms:4000"
"""The data of the forecasts for GPUs. With clips that exist, they would time the data loader on this machine."""
CACHE_LIMIT = "--set=latent_cache_gb=0.5"
"""Without a limit, the free disk space decides whether the latent cache is reported as too small."""
LARGE = (
    "--recipe=medium",
    "--set=sizes=[{frames: 17, height: 256, width: 384}]",
    "--set=model.decoder=paper",
    "--set=phases=[{stage: {kind: generator}, steps: 20000}, {stage: {kind: joint}, steps: 10000}]",
)
"""A run that takes hours and many GiB. The recipe `paper` would download the configuration of its base."""


def list_commands(datasets: str) -> dict[str, list[str]]:
    """Returns the arguments of each dry run."""
    mixed = [f"{datasets}/exact", f"{datasets}/estimated", "run"]
    large = [UNRENDERED, "run", *LARGE]
    return {
        "tiny": [*mixed, "--verbose"],
        "tiny, mirrored partial clips": [*mixed, "--set=partial_clips=true", "--set=augmentations.mirror={}"],
        "shipped": [UNRENDERED, "run", "--recipe=shipped", "--verbose"],
        "rooms-renderer": [UNRENDERED, "run", "--recipe=rooms-renderer", "--verbose"],
        "large, on two machines": [*large, "--ranks=16", "--set=batch=256", "--set=parallel.mode=auto"],
        "large, with LoRA and a cache": [*large, "--set=model.lora_rank=8", "--set=latent_cache=latents"],
    }


def observe_dry_run(arguments: list[str]) -> dict[str, str]:
    sys.argv = ["worldreel", "train", *arguments, "--dry-run", CACHE_LIMIT]
    with redirect_stdout(StringIO()) as printed, redirect_stderr(printed):
        status = cli.run()
    if status:
        sys.exit(f"{arguments}: {printed.getvalue()}")

    text = re.sub(r"[\d,]+ GiB free", "some GiB free", printed.getvalue())
    lines = [line for line in text.splitlines() if not line.startswith("Starting worldreel")]  # if imports are slow
    return {f"line {number}": line for number, line in enumerate(lines, start=1)}


def observe(datasets: str) -> Record:
    return {name: observe_dry_run(arguments) for name, arguments in list_commands(datasets).items()}


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))
