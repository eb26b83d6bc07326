"""Takes clips out of an annotated folder: `worldreel export` (see `run`), `look` (see `viewer`) and `publish`."""
