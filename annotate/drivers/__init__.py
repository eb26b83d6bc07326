"""Scripts that run in the environment of an external model (docs/external-models.md). `annotate.external` starts them.

Their names begin with `run_`, because Python looks for packages beside a script first: a script named `vipe.py` would
hide the package `vipe`.
"""

from pathlib import Path

SCRIPTS = {path.name.removeprefix("run_"): str(path) for path in Path(__file__).resolve().parent.glob("run_*.py")}
"""The scripts that come with worldreel, by the names that a command may use for them."""
