"""Datasets that worldreel renders itself, with exact labels."""
