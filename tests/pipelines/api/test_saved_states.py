"""A loader's state that an earlier release wrote begins its epoch again, because the order has changed."""

import json
import shutil

import pytest

from tests.pipelines.api import saved_runs
from tests.pipelines.api.test_stream import out
from tests.support.commits import extract, has_commit
from tests.support.processes import forked

__all__ = ["out"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")]

FIRST_WITH_POSITIONS = "a1270cda"
LAST_WITH_THE_OLD_ORDER = "7c6b4e7e"
RUNS = [
    ("plain", 0, True),
    ("plain", 2, True),
    ("repeated", 2, True),
    ("epochs", 2, True),
    ("shuffle stage", 0, True),
    ("shuffle stage in epochs", 0, True),
]
"""The stages, the number of workers, and whether the stream shuffles."""


def save(release, dataset, runs, folder):
    """Returns what the release's own code saved in each run."""
    if not has_commit(release):
        pytest.skip("needs the repository's history")
    extract(release, folder)
    shutil.copy(saved_runs.__file__, folder)
    script = f"""
import saved_runs, worldreel
assert worldreel.__file__.startswith({str(folder)!r})
saved_runs.save({str(dataset)!r}, {runs}, "runs.json")
"""
    forked.run_script(script, folder, [folder])
    return dict(zip(runs, json.loads((folder / "runs.json").read_text())))


@pytest.mark.parametrize("release", [FIRST_WITH_POSITIONS, LAST_WITH_THE_OLD_ORDER])
def test_a_state_of_an_earlier_release_begins_its_epoch_again_with_a_warning(out, release, tmp_path, caplog):
    for run, saved in save(release, out, RUNS, tmp_path / "release").items():
        uninterrupted, loader = (saved_runs.make_loader(out, *run) for _ in range(2))
        epochs = [list(uninterrupted) for _ in range(saved_runs.EPOCH + 2)]
        caplog.clear()

        loader.load_state_dict(saved)

        assert [list(loader), list(loader)] == epochs[saved_runs.EPOCH :], run
        assert run[1] or "an earlier release of worldreel" in caplog.text  # workers have their own log
