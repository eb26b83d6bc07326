"""A loader's state that an earlier release wrote continues with that release's batches, or is refused."""

import json
import shutil
from itertools import chain

import pytest

from tests.pipelines.api import saved_runs
from tests.pipelines.api.test_stream import IDS, out
from tests.released.test_last_release import extract, has_commit
from tests.support.processes import forked
from worldreel.shared.errors import InputError

__all__ = ["out"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")]

WITHOUT_POSITIONS = "5667d731"
WITH_POSITIONS = "a1270cda"
RUNS = [
    ("plain", 0, False),
    ("plain", 0, True),
    ("plain", 2, True),
    ("repeated", 2, True),
    ("epochs", 0, True),
    ("epochs", 2, True),
    ("shuffle stage", 0, True),
    ("shuffle stage in epochs", 0, True),
    ("seeded shuffle", 0, True),
    ("seeded shuffle stage in epochs", 0, True),
]
"""The stages, the number of workers, and whether the stream shuffles."""


@pytest.fixture(scope="module", params=[WITHOUT_POSITIONS, WITH_POSITIONS])
def release(request):
    if not has_commit(request.param):
        pytest.skip("needs the repository's history")
    return request.param


@pytest.fixture(scope="module")
def saved(release, out, tmp_path_factory):
    """What the release's own code saved and read in each run."""
    folder = extract(release, tmp_path_factory.mktemp("saved") / "release")
    shutil.copy(saved_runs.__file__, folder)
    script = f"""
import saved_runs, worldreel
assert worldreel.__file__.startswith({str(folder)!r})
saved_runs.save({str(out)!r}, {RUNS}, "runs.json")
"""
    forked.run_script(script, folder, [folder])
    return dict(zip(RUNS, json.loads((folder / "runs.json").read_text())))


@pytest.mark.parametrize("run", RUNS, ids=str)
def test_a_state_of_an_earlier_release_continues_or_is_refused(out, release, saved, run):
    stages, workers, _ = run
    loader = saved_runs.make_loader(out, *run)
    loader.load_state_dict(saved[run]["state"])
    if release == WITHOUT_POSITIONS:  # its states did not know their epoch
        loader.dataset.set_epoch(saved_runs.EPOCH)
        if "shuffle stage" in stages or (stages == "epochs" and len(IDS) % max(workers, 1)):
            with pytest.raises(InputError, match=r"0\.2\.2474 or older.*set_epoch"):
                list(loader)
            return

    batches = iter(loader)
    first_batch = next(batches)
    state = loader.state_dict()
    loader = saved_runs.make_loader(out, *run)  # the run is interrupted once more
    loader.load_state_dict(state)

    assert [first_batch, *loader] == saved[run]["rest"]
    if "shuffle stage in epochs" not in stages:  # it now mixes each pass by itself
        assert sorted(chain(*loader)) == sorted(chain(*saved[run]["next"]))


def test_persistent_workers_leave_an_earlier_releases_rules_after_the_resumed_epoch(out, saved):
    run = "repeated", 2, True
    resumed, new = saved_runs.make_loader(out, *run, persistent_workers=True), saved_runs.make_loader(out, *run)
    resumed.load_state_dict(saved[run]["state"])
    list(resumed)

    resumed.dataset.set_epoch(3)
    new.dataset.set_epoch(3)

    assert list(resumed) == list(new)
