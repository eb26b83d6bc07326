"""`worldreel train` and `worldreel tools cache-text`."""

from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from ...shared import output
from ...shared.files import paths
from ...shared.output import kinds
from ...shared.process import device, messages
from ...shared.process.terminal import number
from ...train import bases, loop
from ...train.config import TrainRecipe
from ...train.data import clips, prompts, unlabeled
from ...train.encoding import text_encoders
from ...train.run import cached_prompts
from ...train.run.checkpoint import pins
from ...train.run.request import Command
from ...train.saved import loading, origin, text_cache
from ..common import viewer
from ..engine import keys
from ..engine.cluster.ranks import run_here, run_on_cluster
from . import rooms, status

STOPPED_STATUS = 143
"""The exit status that shells give a program that SIGTERM ended."""


def train(
    datasets: str | Sequence[str],
    run_folder: str,
    recipe: TrainRecipe,
    *,
    address: str | None = None,
    ranks: int | None = None,
    back_to: int | None = None,
    typed: Command | None = None,
    is_last_work: bool = False,
) -> None:
    """Trains a model on one or more curated datasets, or resumes the run in `run_folder`.

    If a signal stops the run, it saves a checkpoint and exits with a nonzero status.

    Args:
        datasets: Dataset folders, or synthetic data such as `rooms:3000`, which is rendered into the run folder first.
        run_folder: The folder for checkpoints, logs and the model.
        recipe: The training options.
        address: The address of a Ray cluster, or None to train on this machine.
        ranks: The number of training processes.
        back_to: The step of an earlier checkpoint to return to.
        typed: The options as the user gave them on the command line.
        is_last_work: Whether the command ends after training. If not, a signal makes it exit even if the run finishes.
    """
    output.check(run_folder, kinds.TRAINING)  # before rooms are rendered into it
    names = [datasets] if isinstance(datasets, str) else datasets
    dataset_folders = [rooms.prepare_data(name, paths.of(run_folder), recipe.sizes[0]) for name in names]

    train_rank = partial(
        _train_rank,
        messages.is_verbose(),
        recipe,
        dataset_folders,
        run_folder,
        show=viewer.show,
        back_to=back_to,
        typed=typed,
    )
    if address is not None:
        outcome = run_on_cluster(train_rank, address, ranks, _find_needed_keys(recipe, [*dataset_folders, run_folder]))
    elif ranks is not None:
        outcome = run_here(train_rank, ranks)
    else:
        outcome = train_rank()

    if messages.is_first_rank():
        _show_outcome(outcome, run_folder)
        if outcome.finished and is_last_work:
            status.suggest_generating(run_folder, recipe)
    if not outcome.finished or (outcome.was_asked_to_stop and not is_last_work):
        raise SystemExit(STOPPED_STATUS)


def _find_needed_keys(recipe: TrainRecipe, folders: Sequence[str]) -> frozenset[str]:
    """Returns the secrets that the ranks need for their buckets, and for a base on the Hub."""
    needed = keys.S3 if recipe.shards_elsewhere else keys.for_storage(recipe, *folders)
    has_hub_weights = any(not paths.of(name).is_dir() for name in pins.sources(recipe.model).values())
    return needed | keys.HUB if has_hub_weights else needed


def _train_rank(is_verbose: bool, *arguments: Any, **named: Any) -> loop.Outcome:
    """Runs the training loop on one rank. It sets `--verbose` again, because a new process does not inherit it."""
    if is_verbose:
        messages.show_details()
    return loop.train(*arguments, **named)


def _show_outcome(outcome: loop.Outcome, run_folder: str) -> None:
    messages.result(outcome.message, *status.describe_decoder(outcome.decoder_errors))
    if (curves := paths.of(run_folder) / "loss.png").exists():
        messages.result(f"Loss curves: {curves}")
    status.warn_about_decoder(outcome.decoder_errors, outcome.step)


def cache_text(dataset_folder: str, folder: str, recipe: TrainRecipe) -> None:
    """Precomputes the text embeddings of a dataset's prompts, so that training need not load the text encoder.

    It writes those of every prompt that the recipe can sample, of its previews and of the empty prompt, to `folder`.
    The recipe may be that of a run which already reads the cache.
    """
    output.check(folder, kinds.TEXT_CACHE, inputs=[dataset_folder])
    if recipe.unlabeled:
        selection = clips.Selection(unlabeled.selection(dataset_folder))
    else:
        clips.check_current(dataset_folder)
        selection = clips.Selection(dataset_folder, shards_elsewhere=True)  # no shard is read
    captions = sorted(cached_prompts.list_all(selection, recipe))

    if recipe.model.text.kind == "cached":
        text_cache.check_exists(recipe.model)
    model = text_cache.without_cache(origin.inherit(recipe).model)
    encoder = loading.text_encoder(model)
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
