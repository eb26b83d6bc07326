"""Recognizes the footage that a model was trained on, so that the model is not tested on it.

`trained_on` lists those clips. The run also keeps their fingerprints in `FOLDER`, because a copy must still be
recognized once the clips have been removed, or their dataset has been deleted. Neither is a part of a model.
"""

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import cached_property

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from ....shared import config, files
from ....shared.errors import InputError
from ....shared.files.paths import AnyPath
from ....shared.shards.fingerprints import FINGERPRINTS, read_fingerprints
from ...extensions import Slot
from . import lineage, trained_on
from .record import LicensedClips, TrainingHistory

FOLDER = "trained-on"
FIND_COPIES = Slot[Callable[..., dict[str, str]]]("the search for copies of footage")
"""See `curate.corpus.footage.datasets.find_copies`."""


class SeenFootage:
    """The clips that a run's model, or a model that it was fine-tuned from, may have been trained on."""

    def __init__(self, history: TrainingHistory, run_folder: AnyPath, except_for: Collection[str] = ()) -> None:
        self._history = history
        self._run_folder = run_folder
        self._ancestry = lineage.ancestry_of(history)
        self._except_for = except_for

    @cached_property
    def _clips(self) -> pa.Table:
        return lineage.list_clips(self._history, self._run_folder, self._ancestry)

    @cached_property
    def _fingerprints(self) -> pa.Table:
        return self._gather(self._clips.filter(~trained_on.is_among(self._except_for)))

    def find(self, dataset_folder: str, clip_ids: Collection[str]) -> set[str]:
        """Returns those of a dataset's clips that show footage which the model has seen.

        Frames decide if the training clips are still stored where they were, or in this dataset, which may have moved.
        """
        if not clip_ids or not len(self._fingerprints):
            return set()
        stored_in = [*self._clips["shards"].unique().to_pylist(), dataset_folder]
        return set(FIND_COPIES.get()(dataset_folder, clip_ids, self._fingerprints, stored_in))

    def describe_unlisted(self, dataset_folder: str) -> str:
        """Explains why any clip of this dataset may have been seen, or returns "" if `find` can be relied on.

        A model that was copied out of its run has no list of clips. Its history still has a hash of each dataset folder
        and of each selection, so it shows whether the model was trained on other clips of the folder than today's.
        """
        listed_runs = set(self._clips["run"].unique().to_pylist())
        for index, run in enumerate(self._ancestry.runs):
            is_in_doubt = index not in listed_runs and _includes(run.clips, dataset_folder)
            if is_in_doubt and not _has_todays_selection(lineage.read_history(run.model), dataset_folder):
                return _describe_doubt(f"the base model {run.model}", dataset_folder)

        own_clips = [group for groups in self._history.licences.values() for group in groups]
        is_in_doubt = self._history.step and len(self._ancestry.runs) not in listed_runs
        if is_in_doubt and _includes(own_clips, dataset_folder):
            is_safe = _has_todays_selection(self._history, dataset_folder)
            return "" if is_safe else _describe_doubt("the model", dataset_folder)
        return ""

    def store_fingerprints(self) -> None:
        """Saves the fingerprints that the run folder lacks for the clips in its list. One process calls it."""
        stored_ids = _read_stored(self._run_folder, ["clip_id"])["clip_id"].to_pylist()
        new_clips = trained_on.read(self._run_folder).filter(~trained_on.is_among(stored_ids))
        if len(new_clips):
            table = self._gather(new_clips)
            path = self._run_folder / FOLDER / f"{config.digest(table['clip_id'].to_pylist())}.parquet"
            files.write_whole(path, lambda file: pq.write_table(table, file, compression="zstd"))

    def _gather(self, clips: pa.Table) -> pa.Table:
        """Returns the fingerprint of each of these clips. That of a clip which is gone everywhere has only its ID."""
        missing_ids = set(clips["clip_id"].to_pylist())
        tables = []
        sources = self._read_sources(clips)
        while missing_ids and (source := next(sources, None)) is not None:
            tables.append(source.filter(trained_on.is_among(missing_ids)))
            missing_ids.difference_update(tables[-1]["clip_id"].to_pylist())

        bare = pa.Table.from_pylist([{"clip_id": clip_id} for clip_id in sorted(missing_ids)], FINGERPRINTS)
        return pa.concat_tables([*tables, bare])

    def _read_sources(self, clips: pa.Table) -> Iterator[pa.Table]:
        """Yields the fingerprints that this run and its base's run have stored, and then those in the datasets."""
        yield _read_stored(self._run_folder, FINGERPRINTS.names)
        if len(clips.filter(pc.field("run") < len(self._ancestry.runs))):
            yield _read_stored(lineage.find_run(self._ancestry.runs[-1].model), FINGERPRINTS.names)
        for dataset in clips.group_by("shards", use_threads=False).aggregate([("clip_id", "distinct")]).to_pylist():
            with suppress(InputError):  # the dataset may have been deleted
                yield read_fingerprints(dataset["shards"], dataset["clip_id_distinct"])


def _read_stored(run_folder: AnyPath, columns: list[str]) -> pa.Table:
    """Reads columns of the fingerprints in a run folder. Raises InputError if a file is damaged."""
    tables = [FINGERPRINTS.empty_table().select(columns)]
    for path in sorted((run_folder / FOLDER).glob("*.parquet"), key=str):
        try:
            with files.open_input(path) as file:
                tables.append(pq.ParquetFile(file).read(columns, use_threads=False).cast(tables[0].schema))
        except pa.ArrowException, ValueError:
            raise InputError(f"{path}: is damaged, expected fingerprints of clips; restore it, or delete it") from None
    return pa.concat_tables(tables)


def _includes(clips: Collection[LicensedClips | None], dataset_folder: str) -> bool:
    return any(group and group.out == config.digest(files.absolute(dataset_folder)) for group in clips)


def _has_todays_selection(history: TrainingHistory | None, dataset_folder: str) -> bool:
    """Checks whether a run was trained only on the clips that are now in the dataset's split `train`."""
    if history is None or history.recipe.splits != ("train",):
        return False
    return all(trained_on.is_unchanged(selection, [dataset_folder], history) for selection in history.licences)


def _describe_doubt(model: str, dataset_folder: str) -> str:
    return f"{model} was trained on another selection of {dataset_folder}, and only its run folder lists those clips"
