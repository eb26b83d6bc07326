"""Computes captions and searchable embeddings. If such a model fails on a clip, the clip only lacks that label."""
