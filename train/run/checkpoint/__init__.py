"""Saves and restores a training, and exports its model."""
