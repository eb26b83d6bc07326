"""A loader's state that an earlier release wrote continues with that release's batches, or is refused."""

import json
import shutil
from itertools import chain

import pyarrow as pa
import pytest

from tests.pipelines.api import saved_runs
from tests.pipelines.api.test_stream import IDS, out
from tests.support.commits import extract, has_commit
from tests.support.processes import forked
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import read_selection, write_selection

__all__ = ["out"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")]

WITHOUT_POSITIONS = "5667d731"
FIRST_WITH_POSITIONS = "a1270cda"
READING_ALL_SPLITS = "7c6b4e7e"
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
    """Returns what the release's own code saved and read in each run."""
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


@pytest.fixture(scope="module", params=[WITHOUT_POSITIONS, FIRST_WITH_POSITIONS, READING_ALL_SPLITS])
def release(request):
    return request.param


@pytest.fixture(scope="module")
def saved(release, out, tmp_path_factory):
    return save(release, out, RUNS, tmp_path_factory.mktemp("saved") / "release")


@pytest.mark.parametrize("run", RUNS, ids=str)
def test_a_state_of_an_earlier_release_continues_or_is_refused(out, release, saved, run):
    loader = saved_runs.make_loader(out, *run)
    loader.load_state_dict(saved[run]["state"])
    if release == WITHOUT_POSITIONS or (release == FIRST_WITH_POSITIONS and run[0] == "shuffle stage in epochs"):
        with pytest.raises(InputError, match=r"earlier release.*set_epoch"):
            list(loader)
        return

    batches = iter(loader)
    first_batch = next(batches)
    state = loader.state_dict()
    loader = saved_runs.make_loader(out, *run)  # the run is interrupted once more
    loader.load_state_dict(state)

    assert [first_batch, *loader] == saved[run]["rest"]
    assert sorted(chain(*loader)) == sorted(chain(*saved[run]["next"]))


def test_a_state_from_when_the_default_was_all_splits_resumes_only_with_all_splits(out, tmp_path):
    dataset = shutil.copytree(out, tmp_path / "out")
    selection = read_selection(dataset)
    splits = pa.array(["test", *["train"] * (len(IDS) - 1)])
    write_selection(dataset, [selection.set_column(selection.column_names.index("split"), "split", splits)])
    run = RUNS[0]
    saved = save(READING_ALL_SPLITS, dataset, [run], tmp_path / "release")[run]

    loader = saved_runs.make_loader(dataset, *run)
    loader.load_state_dict(saved["state"])
    with pytest.raises(InputError, match=r'split="all".*set_epoch'):
        list(loader)

    loader = saved_runs.make_loader(dataset, *run, split="all")
    loader.load_state_dict(saved["state"])
    assert list(loader) == saved["rest"]
