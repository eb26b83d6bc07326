"""`worldreel curate` (see `run`), and the commands that score and search the clips of a run."""
