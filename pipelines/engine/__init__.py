"""The engine: it schedules clips, commits shards, and resumes after any interruption. See `docs/engine.md`.

Read in this order: `tasks` (what scheduler and workers exchange, and what a failure costs), `scheduling`,
`guard` (supervises a worker), `pool` and `ray_pool` (where workers run), `sizing` (how many), `calls` (how they share networks),
`shard` and `packing` (from artifacts to a tar), `tars` and `sums` (the record), `manifest`.
`parallel` and `ranks` serve other commands.

A batch is a group of videos whose clips may share a tar. Identifiers call it `shard`, as the stored files do.
"""
