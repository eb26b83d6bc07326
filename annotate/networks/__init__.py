"""Torch modules that reimplement published networks and load their official checkpoints."""
