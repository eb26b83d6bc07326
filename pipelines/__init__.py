"""The commands, one folder each, and the engine that runs them on many workers. Only this package imports all others."""

import sys
from pathlib import Path

# Our packages have common names, and many people have a `train.py` in their working directory, where `python -m`, torchrun and
# Ray's workers look first. This line makes them find our packages.
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
