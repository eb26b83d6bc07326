"""A home folder in which the head of a Ray cluster contacts no other machine.

A head asks the metadata addresses of three clouds where it runs, even if usage reports are off. Only a cluster's
configuration in the home folder prevents that.
"""

import atexit
import os
import shutil
import tempfile
from pathlib import Path


def enter() -> None:
    """Sets HOME to a temporary folder that stops Ray from probing for clouds. Hugging Face's cache stays in place."""
    os.environ.setdefault("HF_HOME", str(Path.home() / ".cache" / "huggingface"))
    home = tempfile.mkdtemp(prefix="home-")
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    Path(home, "ray_bootstrap_config.yaml").write_text("{}\n")
    os.environ["HOME"] = home
