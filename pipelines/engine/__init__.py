"""The engine: it schedules clips, commits shards, and resumes after interruptions. See `docs/contributing/engine.md`.

It rests on two rules. Clips are scheduled one by one and committed in shards of fixed contents, so a small source keeps
all workers busy, and the bytes of a shard depend only on the manifest and the artifacts. A failure counts against a
clip only if the worker's guard reports it, so a lost machine never makes a good clip look bad.

Read in this order: `tasks` (what scheduler and workers exchange, and what a failure costs), `scheduling`,
`guard` (supervises a worker), `pool` and `ray_pool` (where workers run), `sizing` (how many), `calls` (how they share
networks), `batch` and `packing` (from artifacts to a tar), `tars` and `shard_statistics` (the record), `manifest`.
`cpu_workers`, `parallel` and `ranks` serve other commands.

A batch is a group of videos whose clips may share a tar. The manifest, the journal and the metrics call it `shard`.
"""
