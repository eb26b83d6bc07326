"""Has the engine's workers compare the frames of clips for `curate`: on this machine, or on a Ray cluster."""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any

from ...shared.errors import InputError
from ...shared.shards.stored_frames import Batch, BatchResult, BatchRunner, MapBatches
from ..engine.cpu_workers import CpuWorkers, make_task
from ..engine.tasks import Done, Task


class Comparer:
    """The worker, which runs one batch of comparisons for each task."""

    def __init__(self) -> None:
        self._runner = BatchRunner(num_threads=1)

    def __call__(self, task: Task) -> dict[str, Any]:
        return self._runner(task.arguments["batch"])._asdict()


@contextmanager
def on_workers(dataset_folder: str, workers: int | None, address: str | None) -> Iterator[MapBatches]:
    """Gives a function that runs batches on workers. They start when it is first called, and stay for later calls."""
    options: dict[str, Any] = {"workers": workers, "address": address, "inputs": [dataset_folder]}
    with CpuWorkers(Comparer, {}, activity=None, **options) as cpu_workers:

        def map_batches(batches: Iterable[Batch]) -> Iterator[BatchResult]:
            tasks = (make_task(f"comparisons-{number}", {"batch": batch}) for number, batch in enumerate(batches))
            for _, outcome in cpu_workers.run(tasks):
                if not isinstance(outcome, Done):  # going on could let withheld footage pass
                    raise InputError(
                        f"{dataset_folder}: a worker could not compare the frames of some clips, so the selection is "
                        f"unchanged: {outcome.message}. Repeat the command. If memory was short, lower `--workers`."
                    )
                yield BatchResult(**outcome.value)

        yield map_batches
