"""`worldreel curate` (see `run`), and the commands that score and search annotated clips."""
