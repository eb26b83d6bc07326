"""Captions, and embeddings that can be searched with text. A model that fails here costs its own label, never the clip."""
