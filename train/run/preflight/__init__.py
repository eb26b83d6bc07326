"""Checks, trial steps and the dry run, which come before a training begins. `train.forecast` has their estimates."""
