"""`worldreel train --dry-run`."""

from collections.abc import Sequence

from ...shared.files import paths
from ...shared.process import messages
from ...train.config import TrainRecipe
from ...train.run.preflight import checks, dry_run
from ...train.run.request import Command
from . import rooms


def show_forecast(
    datasets: Sequence[str], run_folder: str, recipe: TrainRecipe, ranks: int, typed: Command | None = None
) -> None:
    """Prints the report of `train --dry-run`: the data that training would read, and the resources that it needs.

    A synthetic dataset is rendered only if it is mixed with other data.
    """
    checks.check_folders(
        [dataset for dataset in datasets if rooms.source_of(dataset) is None], run_folder, unlabeled=recipe.unlabeled
    )
    table = rooms.predict_selection(datasets[0], paths.of(run_folder), recipe.sizes[0]) if len(datasets) == 1 else None
    if table is None:
        datasets = [rooms.prepare_data(dataset, paths.of(run_folder), recipe.sizes[0]) for dataset in datasets]

    with messages.warnings_last():
        forecast = dry_run.report(recipe, datasets, run_folder, ranks, table, typed)
        messages.result(*messages.table(forecast.rows), *(forecast.details if messages.is_verbose() else ()))
        for finding in forecast.findings:
            report = messages.warning if finding.is_warning else messages.note
            report(finding.text)
        messages.next_step("repeat the command without `--dry-run` to train.")
