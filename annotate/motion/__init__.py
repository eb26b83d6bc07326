"""Finds the dynamic pixels of a clip, and computes their scene flow."""
