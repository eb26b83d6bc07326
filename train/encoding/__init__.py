"""Encodes videos, geometry and captions into the transformer's latents and text embeddings."""
