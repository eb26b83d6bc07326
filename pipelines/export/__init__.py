"""Takes clips out of a run: `worldreel export` (see `run`), `look` (see `viewer`) and `publish`."""
