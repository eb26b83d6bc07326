"""What the server of `forked` imports once for all of its processes."""

import os

from worldreel.shared.process import heap

# torch's usual check for a GPU starts the driver, which a forked process cannot use
os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"

heap.keep()
with heap.freeze_after_loading():
    import pytest  # noqa: F401
    import torch

    from tests.support.training import shortcuts
    from worldreel.pipelines.train import run  # noqa: F401
    from worldreel.train.run.monitoring import log

torch.set_num_threads(1)
shortcuts.install()
os.fsync = lambda _: None  # as in pytest's own process
log.Log.draw = lambda _: None  # as the fixture `without_plots` does
