"""What the server of `forked` imports once for all of its processes."""

import os

from worldreel.shared.process import heap

# torch's usual check for a GPU starts the driver, which a forked process cannot use
os.environ["PYTORCH_NVML_BASED_CUDA_CHECK"] = "1"

heap.keep()
with heap.freeze_after_loading():
    import pyarrow.dataset  # noqa: F401 (worldreel imports these late, so each process would do it again)
    import pytest  # noqa: F401
    import torch
    from transformers import ByT5Tokenizer, T5EncoderModel  # noqa: F401

    from tests.support.training import built_once, shortcuts
    from worldreel.pipelines import cli  # noqa: F401
    from worldreel.pipelines.annotate import labeler, worker  # noqa: F401
    from worldreel.pipelines.export import worker as export_worker  # noqa: F401
    from worldreel.pipelines.train import run  # noqa: F401
    from worldreel.train.run.monitoring import log

torch.set_num_threads(1)
shortcuts.install()
built_once.install()
os.fsync = lambda _: None  # as in pytest's own process
log.Log.draw = lambda _: None  # as the fixture `without_plots` does
