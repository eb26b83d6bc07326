"""Runs a command on the nodes of a Slurm job, for `pipelines/slurm.sh` and `pipelines/slurm_train.sh`.

The job's script runs `job.py` on the first node, which is called the head. That program uses `srun` to start `agent.py`
on every node (`step.py`), and tells the agents to start either a Ray cluster or training ranks (`launch.py`). When the
command has ended, it asks Slurm what happened to the job (`controller.py`), and prints the outcome.
"""
