"""The engine schedules clips, commits shards, and resumes after interruptions. See `docs/contributing/engine.md`.

It rests on two rules. Clips are scheduled one by one and committed in shards of fixed contents, so a small source keeps
all workers busy, and the bytes of a shard do not depend on timing. A failure counts against a clip only if the worker's
supervisor (its guard) reports it, so a lost machine never makes a good clip look bad.

Read in this order: `tasks` (messages and retry policies), `scheduling`, `workers` (the processes of one machine),
`ray_pool` (workers on a cluster), `batch` and `packing` (from labeled clips to a tar), `tars` and `shard_statistics`
(finished shards), and `manifest`. `cpu_workers`, `parallel` and `cluster` serve other commands.

A batch is a group of videos whose clips may share a tar. The manifest, the journal and the metrics call it `shard`.
"""
