"""The main program of a Slurm job. It runs the user's command, and ends the log with one sentence about the outcome."""

import os
import sys
from contextlib import closing

from .....shared.process import messages
from .. import network
from . import controller, launch
from .step import Step

_CHECKPOINT_TIME_S = 300.0
_COMMAND_GROUPS = ("tools", "evaluate")
_CLUSTER_COMMANDS = ("annotate", "export", "publish", *_COMMAND_GROUPS)


def main(launcher: str, arguments: list[str]) -> int:
    """Runs a worldreel command on the nodes of a Slurm job, prints the outcome, and returns the exit status.

    The status is 0 only if the command has finished its work.

    Args:
        launcher: `ray` for `slurm.sh`, or `ranks` for `slurm_train.sh`.
        arguments: The arguments that the user gave to that script.
    """
    messages.show()
    if "SLURM_JOB_NODELIST" not in os.environ:
        messages.error("this script must run in a Slurm job; submit it with `sbatch`")
        return 1

    is_training = launcher == "ranks"
    command = ["worldreel", "train", *arguments] if is_training else build_ray_command(arguments)
    status, outcome = _run(command, is_training)

    name = " ".join(command[:3] if command[1] in _COMMAND_GROUPS else command[:2])
    messages.result(f"Job {os.environ['SLURM_JOB_ID']}: `{name}` {outcome}.")
    return status


def build_ray_command(arguments: list[str]) -> list[str]:
    """Builds the worldreel command line that a Slurm job runs, and drops any `--address` from it.

    The arguments of `slurm.sh` are either a whole command (`worldreel export ...`), or only those of `annotate`.
    """
    match arguments:
        case ["worldreel", name, *_] if name in _CLUSTER_COMMANDS or not os.path.exists("worldreel"):
            words = iter(arguments)
        case _:
            words = iter(["worldreel", "annotate", *arguments])

    # The command always runs on the job's own nodes.
    command = []
    for word in words:
        if word == "--address":
            next(words, None)
        elif not word.startswith("--address="):
            command.append(word)
    return command


def _run(command: list[str], is_training: bool) -> tuple[int, str]:
    """Runs a command on the Slurm job's nodes.

    Returns the exit status, and a phrase such as "finished successfully".
    """
    other_host = controller.find_other_host()
    try:
        head_address = network.find_own_address(other_host) if other_host else network.LOOPBACK
    except OSError as error:
        return 1, f"did not start, because the first node cannot reach the node {other_host} ({error.strerror})"

    run_command = launch.run_ranks if is_training else launch.run_with_ray
    with closing(Step(head_address, saving_time_s=_CHECKPOINT_TIME_S if is_training else 0.0)) as step:
        try:
            status = run_command(step, command)
            failure = f"was killed by signal {-status}" if status < 0 else f"failed with exit status {status}"
        except launch.LaunchError as error:
            status = 1
            failure = f"failed, because {error}"
    if status == 0:
        return 0, "finished successfully"
    return _conclude_unfinished(step, status, failure, is_training)


def _conclude_unfinished(step: Step, status: int, failure: str, is_training: bool) -> tuple[int, str]:
    """Finds out whether an unfinished Slurm job failed or was stopped, and tries to requeue it after a preemption.

    Returns the job's exit status, and a phrase that tells the user what happened.
    """
    job = controller.read_job_state()
    has_saved = is_training and status == launch.STOPPED_STATUS
    if not (step.is_stopping or job.is_being_killed or has_saved):
        shell_status = 128 - status if status < 0 else status
        return shell_status, f"{failure}; see the messages above"

    # When an agent dies, srun sends the other nodes the same signal as `scancel` does.
    has_other_cause = job.is_being_killed or job.is_preempted or step.is_near_time_limit
    if step.has_lost_agent and not (has_other_cause or has_saved):
        return 1, f"failed, because {launch.LOST_PROCESSES}; see the messages above"

    is_requeued = job.is_requeued
    if job.is_preempted and not job.is_being_killed:
        is_requeued = controller.requeue_after_preemption()

    outcome = _describe_stop(job, step.is_near_time_limit)
    if is_training:
        outcome += " and saved its progress" if has_saved else " before it could save its progress"
    if is_requeued:
        return launch.STOPPED_STATUS, f"{outcome}; the job is back in the queue, and will resume by itself"
    return launch.STOPPED_STATUS, f"{outcome}; submit the same command again to resume"


def _describe_stop(job: controller.JobState, is_near_time_limit: bool) -> str:
    if job.is_preempted:
        return "was preempted"
    if job.has_timed_out or is_near_time_limit:
        return "stopped at the time limit"
    return "was stopped"


if __name__ == "__main__":
    sys.exit(main(sys.argv[1], sys.argv[2:]))
