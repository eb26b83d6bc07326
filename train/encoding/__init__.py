"""Turns videos, geometry and captions into what the transformer reads."""
