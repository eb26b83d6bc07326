"""Captions, and embeddings that can be searched with text. If such a model fails on a clip, the clip only lacks that label."""
