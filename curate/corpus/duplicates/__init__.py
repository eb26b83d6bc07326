"""Finds shared footage: sketches, hashes and embeddings propose pairs of clips, and their frames decide."""
