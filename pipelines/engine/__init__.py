"""The engine runs tasks in worker processes, on one machine or on a Ray cluster. See `docs/contributing/engine.md`.

It knows nothing of videos or datasets. A failure counts against a task only if the worker's supervisor (its guard)
reports it, so a lost machine never makes a good clip look bad.

Read in this order: `tasks` (messages and retry policies), `workers` (the processes of one machine), `ray_pool` (workers
on a cluster), and `parallel` and `cpu_workers`, which run a command's tasks on them. `cluster` starts training ranks
and Slurm jobs. `annotate` has its own scheduler, in `pipelines/annotate/scheduling`.
"""
