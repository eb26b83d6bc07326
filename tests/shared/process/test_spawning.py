"""A process that dies while it starts never leaves its parent waiting."""

import os
import subprocess
import sys

import pytest

from worldreel.shared.errors import InputError
from worldreel.shared.process import spawning

SCRIPT = """
import multiprocessing
from worldreel.shared.process import spawning

spawning.check_main_guard()
with spawning.parcel(bytes(2 << 20)) as parcel:
    process = multiprocessing.get_context("spawn").Process(target=len, args=(parcel,))
    process.start()
process.join()
print(process.exitcode)
"""


@pytest.mark.slow
def test_script_without_a_main_guard_fails_with_advice_instead_of_hanging(tmp_path):
    (tmp_path / "script.py").write_text(SCRIPT)
    done = subprocess.run([sys.executable, tmp_path / "script.py"], capture_output=True, text=True, check=True)
    assert done.stdout == "1\n"
    assert spawning.GUARD_ADVICE in done.stderr


@pytest.mark.slow
def test_dead_pool_worker_raises_a_readable_error():
    with pytest.raises(InputError, match="a worker process died"), spawning.pool(1) as pool:
        pool.submit(os._exit, 1).result()
