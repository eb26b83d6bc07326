"""Captions, and embeddings that can be searched with text. A model that fails on a clip costs its own label, never the clip."""
