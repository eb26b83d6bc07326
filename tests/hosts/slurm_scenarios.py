"""The walk-through's scenarios on Slurm: the manual's example, and its jobs under the events of a busy cluster.

Each job asks for one of a node's two GPUs, and each node resolves its own name to 127.0.1.1. `Job.expect` checks that
a job's log has no traceback, and that it ends with the outcome.
"""

import functools
import json
import re
from pathlib import Path

from tests.hosts import example, small_example
from tests.hosts.hosts import DISK
from tests.hosts.slurm import Cluster, Job
from tests.hosts.small_example import BUCKET
from tests.support.servers import minio
from worldreel.shared import files

STOPPED = 143


@functools.cache
def cluster() -> Cluster:
    return Cluster(small_example.build_environment(minio.CREDENTIALS))


def find_commands(words: str, folder: str) -> list[str]:
    """Returns the manual's Slurm commands that contain these words. They write below `folder`."""
    return [command for command in small_example.read_commands(example.SLURM, folder) if words in command]


def run_example() -> None:
    """Runs the manual's Slurm example from start to end, and checks its outputs."""
    folder = f"{BUCKET}/slurm"
    for command in small_example.read_commands(example.SLURM, folder):
        if command.startswith("sbatch"):
            cluster().submit(command).expect()
        else:
            print(f"$ {command}\n{cluster().run(command)}", flush=True)

    small_example.check_dataset(f"{folder}/out")
    small_example.take_generated_clip()
    assert list(files.list_files(f"{folder}/dataset/shards"))
    assert list(Path(DISK, "poses").rglob("*.txt"))


def start_labeling(folder: str) -> tuple[Job, str]:
    """Runs the manual's trial, and submits the job for all videos. Returns it and its command after its first clip."""
    trial, everything = find_commands(f"slurm.sh {BUCKET}/videos", folder)
    cluster().submit(trial).expect()
    job = cluster().submit(everything)
    job.wait_until(lambda: "The first clip is ready" in job.read_log())
    return job, everything


def requeue_labeling() -> None:
    job, _ = start_labeling(f"{BUCKET}/requeue")

    cluster().run(f"scontrol requeue {job.id}")

    assert "the job is back in the queue" in job.expect()
    small_example.check_dataset(f"{BUCKET}/requeue/out")


def reach_time_limit_while_labeling() -> None:
    """Checks that a labeling job stops cleanly at Slurm's time limit, and completes when it is submitted again."""
    job, command = start_labeling(f"{BUCKET}/time-limit")

    # Pause the job, as Slurm checks time limits only every 30 seconds. Slurm wakes the job before ending it.
    cluster().run(f"scancel --signal=STOP {job.id}; scontrol update job={job.id} EndTime=now+1")
    job.expect("stopped at the time limit; submit the same command again", STOPPED)

    cluster().submit(command).expect()
    small_example.check_dataset(f"{BUCKET}/time-limit/out")


def build_training_command(folder: str) -> str:
    """Returns the manual's training job for the run folder `folder`/run, with more steps than it will ever take."""
    (command,) = find_commands("slurm_train.sh", folder)
    command = command.replace(f"{folder}/out", small_example.label_without_cluster())
    return f"{command} --set phases.0.steps=100000 --set logging.every=1"


def wait_for_step(job: Job, folder: str, step: int) -> None:
    """Waits until a training job has logged `step`, and fails if the job ends first."""
    metrics = Path(folder, "run", "metrics.jsonl")

    def has_reached_step() -> bool:
        whole_lines = metrics.read_text().split("\n")[:-1] if metrics.exists() else []
        return any(json.loads(line)["step"] >= step for line in whole_lines)

    job.wait_until(has_reached_step)


def check_resumes(job: Job, folder: str, earlier_log: str) -> None:
    """Checks that the job continues from the checkpoint in the earlier log, and then stops it as the manual says."""
    (saved_step,) = re.findall(r"Saved a checkpoint and stopped at step (\d+)", earlier_log)
    wait_for_step(job, folder, int(saved_step) + 1)

    cluster().run(f"scancel --signal=TERM {job.id}")

    assert f"Resuming at step {saved_step}:" in job.expect("was stopped and saved its progress; submit", STOPPED)


def preempt_training() -> None:
    """Checks that a preempted Slurm training job saves a checkpoint, is requeued, and resumes from it."""
    folder = f"{DISK}/preemption"
    job = cluster().submit(build_training_command(folder))
    wait_for_step(job, folder, 1)

    cluster().run("srun --partition=urgent --nodes=2 true")

    assert "was preempted and saved its progress; the job is back in the queue" in job.read_log()
    check_resumes(job, folder, job.read_log())


def reach_time_limit_while_training() -> None:
    """Checks that training saves at a Slurm time limit of five minutes, and resumes on one node instead of two."""
    folder = f"{DISK}/time-limit"
    command = build_training_command(folder)
    job = cluster().submit(command.replace("sbatch", "sbatch --time=5"))

    log = job.expect("stopped at the time limit and saved its progress", STOPPED)

    on_one_node = command.replace("--nodes=2 --gpus-per-node=1", "--nodes=1 --gpus-per-node=2")
    check_resumes(cluster().submit(on_one_node), folder, log)


def request_some_gpus() -> None:
    """Checks that a job starts one rank per allocated GPU. The error for an invalid batch size reveals their number."""
    command = build_training_command(f"{DISK}/some-gpus") + " --set batch=1"
    for request, num_ranks in {"--gres=gpu:1": 2, "--gpus=3": 3}.items():
        job = cluster().submit(command.replace("--gpus-per-node=1", request))

        assert f"{num_ranks} ranks" in job.expect("failed with exit status 1", status=1)


def build_scoring_command() -> str:
    """Returns a short job that starts a Ray cluster."""
    (command,) = find_commands("tools score", small_example.label_without_cluster().removesuffix("/out"))
    return command


def share_node_with_another_ray() -> None:
    """Checks that a Slurm job succeeds beside another Ray cluster on its node, and leaves that cluster untouched."""
    node = cluster().nodes[0]
    cluster().run(f"ray start --head --node-ip-address={node.address} --num-cpus=0 >/tmp/other-ray.log 2>&1", node)
    list_ray_processes = "pgrep --exact 'raylet|gcs_server'"
    other_processes = cluster().run(list_ray_processes, node)

    cluster().submit(build_scoring_command()).expect()

    assert cluster().run(list_ray_processes, node) == other_processes
    assert cluster().run("cat /tmp/ray/ray_current_cluster", node) == f"{node.address}:6379"
    cluster().run(f"kill {' '.join(other_processes.split())}", node)


def submit_with_faulty_ray(node: str, fault: str) -> Job:
    """Submits a job in which one node runs the Python statement `fault` at the beginning of `ray start`."""
    hook = Path(DISK, "faulty", "sitecustomize.py")
    is_starting_ray = f"'--block' in sys.orig_argv and os.environ['SLURMD_NODENAME'] == {node!r}"
    files.write_whole(hook, f"import os, sys, time\nif {is_starting_ray}: {fault}\n".encode())
    return cluster().submit(f"PYTHONPATH={hook.parent}:$PYTHONPATH {build_scoring_command()}")


def start_head_slowly() -> None:
    submit_with_faulty_ray("node1", "time.sleep(90)").expect()


def break_ray_on_one_node() -> None:
    job = submit_with_faulty_ray("node2", "print('No space left on device', flush=True); os._exit(1)")

    assert "No space left on device" in job.expect("failed, because Ray did not start on every node", status=1)


SCENARIOS = {
    "slurm": run_example,
    "requeue": requeue_labeling,
    "labeling-time-limit": reach_time_limit_while_labeling,
    "preemption": preempt_training,
    "training-time-limit": reach_time_limit_while_training,
    "some-gpus": request_some_gpus,
    "shared-node": share_node_with_another_ray,
    "slow-head": start_head_slowly,
    "broken-node": break_ray_on_one_node,
}
