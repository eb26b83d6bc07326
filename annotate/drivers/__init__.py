"""External models, each in a Python of its own (docs/drivers.md).

`process` runs in worldreel, the other files in the model's environment. Python looks for packages beside a script first, so the
names of the scripts begin with `run_`: a `vipe.py` would hide the package `vipe`.
"""

from pathlib import Path

SCRIPTS = {path.name.removeprefix("run_"): str(path) for path in Path(__file__).parent.glob("run_*.py")}
"""The drivers that come with worldreel, by the names that a command may use for them."""
