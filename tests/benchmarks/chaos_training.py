"""Disturbs a training of two ranks as a cluster would, and checks that no step was lost. Part of `make chaos`.

torchrun starts it as docs/train.md says. While it trains, and `worldreel status` reads along, it is

* preempted: SIGTERM, with time for a step to end
* interrupted: Ctrl-C
* lost: everything is killed at once, as with its machine
* crippled: one of its ranks is killed

The same command resumes it each time, without the options of the first start, once with another one. In the end every
step must have been done once, with the loss and the gradient of an undisturbed training, bit for bit.

    python -m tests.benchmarks.chaos_training [--rounds 1] [--folder DIR]

Exit status 0 only if nothing was wrong.
"""

import argparse
import atexit
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from worldreel.pipelines.train import rooms
from worldreel.pipelines.train import status as training_status
from worldreel.shared.output import kind_of, kinds
from worldreel.train.run.monitoring import log

EVERY = 10
"""Steps between checkpoints: the most that a killed training repeats."""


class Chaos:
    """A fault-injection test of training, with its dataset and an undisturbed reference run."""

    def __init__(self, folder: Path, rounds: int) -> None:
        self.folder = folder
        self.run = folder / "run"
        self.rounds = rounds
        self.out = rooms.render("16", folder / "out")
        stages = {"generator": 20 * rounds + 10, "decoder": 20 * rounds, "joint": 10}
        phases = ", ".join(f"{{stage: {{kind: {kind}}}, steps: {steps}}}" for kind, steps in stages.items())
        self.first = "--set", f"phases=[{phases}]", "--set", f"checkpoints.every={EVERY}"
        assert self.start(folder / "calm", *self.first).wait() == 0, (folder / "calm.log").read_text()

    def start(self, run: Path, *options: str) -> "subprocess.Popen[bytes]":
        """Starts or resumes a training run on two ranks, and returns the torchrun process."""
        launcher, worldreel = (str(Path(sys.executable).with_name(name)) for name in ("torchrun", "worldreel"))
        command = [launcher, "--standalone", "--nproc-per-node", "2", "--shutdown-timeout", "300", worldreel]
        with open(f"{run}.log", "ab") as file:
            launcher = subprocess.Popen(
                [*command, "train", self.out, str(run), *options],
                env=os.environ | {"OMP_NUM_THREADS": "1"},
                stdout=file,
                stderr=file,
            )
        atexit.register(launcher.terminate)  # whatever happens here, it does not train on
        return launcher

    def disturb(self) -> Iterator[str]:
        """Stops a training run in four different ways, resumes it each time, and yields the problems found."""
        options = self.first
        kinds = ("preempted", "lost", "interrupted", "crippled") * self.rounds
        for kind in kinds:
            launcher = self.start(self.run, *options)
            start_step = self.num_steps()
            if not self.wait_for(start_step + 3, launcher):
                yield f"{kind}: the training ended before, with status {launcher.returncode}"
                return

            ranks = _children(launcher.pid)
            if kind == "lost":
                launcher.kill()
            for rank in {"lost": ranks, "crippled": ranks[:1]}.get(kind, []):
                os.kill(rank, signal.SIGKILL)
            if kind in ("preempted", "interrupted"):
                launcher.send_signal(signal.SIGTERM if kind == "preempted" else signal.SIGINT)

            status = launcher.wait()
            last_step = self.num_steps()
            saved_step = max(training_status.facts(self.run)["checkpoints"], default=0)
            print(f"{kind} after step {last_step}: exit status {status}, step {saved_step} is saved", flush=True)
            if status == 0:
                yield f"{kind}: the exit status says that the training is complete"
            if last_step - saved_step > (0 if kind in ("preempted", "interrupted") else EVERY):
                yield f"{kind}: steps {saved_step + 1} to {last_step} are lost"
            options = ("--set", "checkpoints.keep=3") if kind == "lost" else ()

        if self.start(self.run, *options).wait() != 0:
            yield "the last start failed"
        yield from self.compare()

    def wait_for(self, step: int, launcher: "subprocess.Popen[bytes]") -> bool:
        """Polls the status of the training run until it has reached `step`. Returns False if it exits first."""
        while self.num_steps() < step:
            if launcher.poll() is not None:
                return False
            if kind_of(self.run) is kinds.TRAINING:
                training_status.facts(self.run)
            time.sleep(0.1)
        return True

    def num_steps(self) -> int:
        metrics = self.run / "metrics.jsonl"
        return max((int(record["step"]) for record in log.read(metrics)), default=0) if metrics.exists() else 0

    def compare(self) -> Iterator[str]:
        """Yields a problem if the run's steps or metrics differ from the undisturbed run's, or its events are wrong."""
        records, reference_records = (log.read(run / "metrics.jsonl") for run in (self.run, self.folder / "calm"))
        if [record["step"] for record in records] != [record["step"] for record in reference_records]:
            yield "steps are missing, or were done twice"
        for actual, reference in zip(records, reference_records):
            if any(actual.get(name) != reference.get(name) for name in ("loss.total", "grad_norm", "learning_rate")):
                yield f"step {actual['step']} is another one than in an undisturbed training: {actual}, {reference}"
                break

        events = [str(event["event"]) for event in log.read(self.run / "events.jsonl")]
        expected = {"start": 4 * self.rounds + 1, "stopped": 2 * self.rounds, "options_changed": 1}
        if (counts := {kind: events.count(kind) for kind in expected}) != expected:
            yield f"events.jsonl tells of {counts}, expected {expected}"


def _children(process: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{process}/task/{process}/children").read_text().split()]


def main() -> int:
    """Runs the fault-injection test of training and prints its problems. Returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=1, help="how often each thing happens")
    parser.add_argument("--folder", type=Path, help="where to work, and to leave everything")
    options = parser.parse_args()

    folder = options.folder or Path(tempfile.mkdtemp(prefix="worldreel-chaos-"))
    problems = list(Chaos(folder, options.rounds).disturb())
    print("\n".join(f"WRONG: {line}" for line in problems) or "no step was lost")
    if not options.folder and not problems:
        shutil.rmtree(folder)
    return bool(problems)


if __name__ == "__main__":
    sys.exit(main())
