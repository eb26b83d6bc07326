"""Loads training data: samples frame ranges of clips, decodes them into batches, and caches their latents."""
