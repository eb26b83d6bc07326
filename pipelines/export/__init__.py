"""Takes clips out of a dataset folder: `worldreel export` (see `run`), `look` (see `viewer`) and `publish`."""
