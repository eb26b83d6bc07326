"""Scripts that run in the environment of an external model (docs/external-models.md). `annotate.external` starts them.

Python looks for packages beside a script first, so their names begin with `run_`: a `vipe.py` would hide the package
`vipe`.
"""

from pathlib import Path

SCRIPTS = {path.name.removeprefix("run_"): str(path) for path in Path(__file__).parent.glob("run_*.py")}
"""The scripts that come with worldreel, by the names that a command may use for them."""
