"""Describes a dataset folder: which videos it has, how far they are labeled, and which shards hold their clips.

Read in this order: `manifest` (the videos of each batch), `batch` and `packing` (from labeled clips to a tar), `tars`
and `shard_statistics` (finished shards), and `progress` and `journal` (what `status` and dashboards read).

A batch is a group of videos whose clips may share a tar. The manifest, the journal and the metrics call it `shard`.
"""
