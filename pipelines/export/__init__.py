"""Takes clips out of a dataset folder: `worldreel export` (see `run`), `look` and `publish`."""
