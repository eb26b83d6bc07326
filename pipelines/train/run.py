"""`worldreel train` and `worldreel tools cache-text`."""

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ...shared import config, output
from ...shared.files import paths
from ...shared.output import kinds
from ...shared.process import device, messages
from ...shared.process.terminal import number
from ...train import bases, loop
from ...train.config import TrainRecipe
from ...train.data import clips, prompts
from ...train.encoding import text_encoders
from ...train.models import origin, text_cache, world_model
from ...train.run import saved_options
from ...train.run.preflight import checks, dry_run
from ...train.run.request import Command
from ..common import viewer
from ..engine.cluster.ranks import run_here, run_on_cluster
from . import rooms, status

STOPPED_STATUS = 143
"""The exit status that shells give a program that SIGTERM ended."""


def train(
    out: str | Sequence[str],
    run: str,
    recipe: TrainRecipe,
    *,
    address: str | None = None,
    ranks: int | None = None,
    back_to: int | None = None,
    typed: Command | None = None,
    is_last_work: bool = False,
) -> None:
    """Train on the selection of the annotated folder `out`, or of several, into the folder `run`, or resume that.

    `out` may be `rooms:3000`: these synthetic rooms are rendered into `run`/data first. `address` is a Ray cluster to train on;
    without it, `ranks` processes of this machine are used. If a signal stops the run, it saves a checkpoint and exits with a status
    other than 0. It also exits if the run finishes in spite of a signal, unless that was the command's last work.
    """
    output.check(run, kinds.TRAINING)  # before rooms are rendered into it
    outs = [rooms.prepare_data(one, paths.of(run), recipe.sizes[0]) for one in ([out] if isinstance(out, str) else out)]
    train_rank = partial(
        _train_rank, messages.is_verbose(), recipe, outs, run, show=viewer.show, back_to=back_to, typed=typed
    )
    if address is not None:
        outcome = run_on_cluster(train_rank, address, ranks)
    else:
        outcome = train_rank() if ranks is None else run_here(train_rank, ranks)
    if os.environ.get("RANK", "0") == "0":
        _show_outcome(outcome, run)
        if outcome.finished and is_last_work:
            status.suggest_generating(run, recipe)
    if not outcome.finished or (outcome.was_asked_to_stop and not is_last_work):
        raise SystemExit(STOPPED_STATUS)


def _train_rank(is_verbose: bool, *arguments: Any, **named: Any) -> loop.Outcome:
    """Calls `loop.train`. A rank in another process does not know of `--verbose` by itself."""
    if is_verbose:
        messages.show_details()
    return loop.train(*arguments, **named)


def _show_outcome(outcome: loop.Outcome, run: str) -> None:
    messages.result(outcome.message, *status.describe_decoder(outcome.decoder_errors))
    if (curves := paths.of(run) / "loss.png").exists():
        messages.result(f"Loss curves: {curves}")
    status.warn_about_decoder(outcome.decoder_errors)


def describe_recipe(name_or_file: str, run: str) -> str:
    """Returns the line that says where the options of a command come from."""
    if not config.is_file_name(name_or_file) and (saved := saved_options.find_recipe(run)):
        return f"Recipe: {saved}"
    return f"Recipe: {name_or_file}" + (", a quick test that learns nothing useful" if name_or_file == "tiny" else "")


def show_forecast(outs: Sequence[str], run: str, recipe: TrainRecipe, ranks: int, typed: Command | None = None) -> None:
    """Prints what `train` would read and need. Synthetic clips are rendered only if they are mixed with other data."""
    checks.check_folders([out for out in outs if rooms.source_of(out) is None], run, unlabeled=recipe.unlabeled)
    table = rooms.planned(outs[0], paths.of(run), recipe.sizes[0]) if len(outs) == 1 else None
    if table is None:
        outs = [rooms.prepare_data(out, paths.of(run), recipe.sizes[0]) for out in outs]
    with messages.warnings_last():
        forecast = dry_run.report(recipe, outs, run, ranks, table, typed)
        messages.result(*messages.table(forecast.rows), *(forecast.details if messages.is_verbose() else ()))
        for finding in forecast.findings:
            report = messages.warning if finding.is_warning else messages.note
            report(finding.text)
        messages.next_step("repeat the command without `--dry-run` to train.")


def cache_text(out: str, folder: str, recipe: TrainRecipe) -> None:
    """Writes the text embedding of every prompt that this recipe can sample, and of the empty prompt."""
    output.check(folder, kinds.TEXT_CACHE, inputs=[out])
    clips.check_current(out)
    selection = clips.Selection(out, shards_elsewhere=True)  # no shard is read
    captions = sorted(set(prompts.of_selection(selection, recipe)))
    model = origin.inherit(recipe).model
    encoder = world_model.text_encoder(model)
    assert isinstance(encoder, text_encoders.T5)
    encoder.encoder.to(device.announce(is_large=bases.is_published(recipe.model.base)))
    if too_long := prompts.describe_long(captions, encoder.fits):
        messages.warning(too_long)
    if unknown := prompts.describe_unknown(captions, encoder.unknown_words):
        messages.warning(unknown)
    with output.write(folder, kinds.TEXT_CACHE, working=["encoder.yaml"]):
        text_cache.claim(Path(folder), encoder, model)
        text_encoders.cache_text(encoder, captions, Path(folder))
    messages.result(f"Cached the embeddings of {number(len(captions), 'caption')} in {folder}.")
    messages.next_step(f"add `--set model.text.kind=cached --set model.text.folder={folder}` to `worldreel train`.")
