"""Starts and resumes a training run, checks it before the first step, and writes its checkpoints and logs."""
