"""Reads ground truth from datasets, shards and files."""
