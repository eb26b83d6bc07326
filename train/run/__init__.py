"""Manages a run folder: what a request means for it, the checks before its first step, its checkpoints and its logs."""
