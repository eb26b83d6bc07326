"""A run that starts can finish: a law over the training options, on the simulated GPU.

`tests/support/gpu/meter.py` measures what a run uses, without the code of the forecasts.
"""

import random
from dataclasses import asdict, dataclass, replace
from unittest.mock import patch

import pytest

from tests.support.gpu import card, heavy_runs
from tests.support.gpu.heavy_runs import AMPLE, HELD_OUT_SIZE, TRAINED_SIZE
from tests.support.gpu.meter import Usage
from tests.support.training import runs
from worldreel.shared import config
from worldreel.shared.errors import InputError
from worldreel.train.config import TrainRecipe
from worldreel.train.forecast import memory
from worldreel.train.run.monitoring.log import Log
from worldreel.train.run.preflight import checks

pytestmark = [pytest.mark.gpu, pytest.mark.skipif(not card.IS_SIMULATED, reason="needs the simulated GPU")]

MOST_USED = 1.15
"""A run may use this multiple of each forecast."""
LEAST_USED = 0.65
"""It must use this share, because a forecast that is too high refuses runs that fit.

The disk's forecast has room for the model and for a new checkpoint, although a run writes one after the other.
"""
SCARCE_SHARE = 0.8
"""A machine that is too small has this share of what the run is forecast to need."""

SEEDS = range(40)
QUICK_SEEDS = (12, 30)
"""Together, these have both bases, offloading, an EMA, a text cache with previews, and a refusal with its remedy."""

TINY_BASE = ("model.base=tiny", "model.text.kind=bytes")
PHASES = (
    ("generator",),
    ("generator",),
    ("joint",),
    ("decoder", "generator"),
    ("generator", "decoder", "joint"),
    ("autoencoder", "generator"),
    ("self_supervised", "generator"),
)
"""The stages of a run. The last one has the largest checkpoints, so that the disk is as full as it can get."""
OPTIONS = {
    "model.lora_rank=8": 0.4,
    "model.export_dtype=float16": 0.25,
    "model.decoder=small": 0.25,
    "adam.ema_decay=0.9": 0.4,
    "parallel.precision=float32": 0.2,
    "batch=2": 0.3,
    "parallel.micro_batch=2": 0.4,
    "checkpoints.keep=2": 0.3,
    "logging.validate_every=2": 0.5,
    "reading.keep=true": 0.2,
    "latent_cache=latents": 0.25,
}
"""The options that are drawn independently, with their probabilities."""


@dataclass(frozen=True, kw_only=True)
class Case:
    base: str
    options: list[str]
    has_text_cache: bool
    scarce: str | None
    """The resource of which the machine has too little, if any."""


def draw_case(seed: int, inputs: heavy_runs.Inputs) -> Case:
    rng = random.Random(seed)
    options = [option for option, probability in OPTIONS.items() if rng.random() < probability]
    options.append(f"parallel.activation_checkpointing={rng.choice(['none', 'selective', 'full'])}")

    placement = rng.choice(["parallel.mode=auto", "parallel.mode=ddp", "parallel.offload=true"])
    optimizer = "muon" if "offload" not in placement and rng.random() < 0.2 else "adamw"
    kinds = rng.choice(PHASES)
    steps = [1] * (len(kinds) - 1) + [2 + ("checkpoints.keep=2" in options)]
    phases = [
        {"stage": {"kind": kind}, "steps": count, "learning_rate": 0.0001, "optimizer": optimizer}
        for kind, count in zip(kinds, steps)
    ]
    options += [placement, f"phases={phases}"]

    if rng.random() < 0.3:
        options.append(f"sizes={[TRAINED_SIZE.model_dump(), HELD_OUT_SIZE.model_dump()]}")
    if rng.random() < 0.5:
        table = rng.choice(["''", inputs.folder / "previews.csv"])
        options += ["logging.sample_every=2", f"validation.prompts={table}"]
    return Case(
        base=rng.choice(["cogvideox", "cogvideox", "wan-2.2"]),
        options=options,
        has_text_cache=rng.random() < 0.4,
        scarce=rng.choice([None, None, "gpu", "host", "disk"]),
    )


@pytest.fixture(scope="module")
def inputs(once, tmp_path_factory):
    """Provides the inputs after a first, tiny run. That loads libraries, whose memory the forecasts leave out."""
    inputs = heavy_runs.Inputs(once("heavy-runs", heavy_runs.Inputs.write))
    first_run = inputs.recipe([*TINY_BASE, "phases.0.steps=1", "logging.sample_every=1", "preflight=false"])
    with patch.object(Log, "draw", lambda _: None):
        inputs.train(first_run, tmp_path_factory.mktemp("first-run"))
    return inputs


def forecast_without_fsdp_buffers(inputs, recipe, run) -> Usage:
    """The forecast counts FSDP's buffers for several blocks at once, because a real GPU overlaps their streams.

    The simulated GPU does not, and these bases have only six blocks, so the buffers can be over half of the forecast.
    """
    with patch.object(memory, "_gathered_bytes", return_value=0.0):
        return inputs.forecast(recipe, run)


def assert_is_as_forecast(used: Usage, forecast: Usage, without_fsdp_buffers: Usage) -> None:
    assert LEAST_USED * without_fsdp_buffers.gpu <= used.gpu <= MOST_USED * forecast.gpu
    assert LEAST_USED <= used.host / forecast.host <= MOST_USED
    assert LEAST_USED <= used.disk / forecast.disk <= MOST_USED


def refuse(inputs, recipe, run, machine) -> str:
    """Asserts that a run is refused on this machine before its first step, and returns the message."""
    with pytest.raises(InputError) as refusal:
        inputs.train(recipe, run, machine)
    assert not (run / "metrics.jsonl").exists()
    return str(refusal.value)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in QUICK_SEEDS else pytest.mark.release) for seed in SEEDS]
)
def test_a_run_that_passes_its_checks_finishes_within_its_forecasts(seed, inputs, tmp_path):
    """On a machine that is too small, the run must be refused, and must finish there with the remedy."""
    case = draw_case(seed, inputs)
    recipe = inputs.recipe(case.options, case.base)
    if case.has_text_cache:
        recipe = inputs.with_text_cache(recipe, tmp_path / "texts")
    run = tmp_path / "run"
    forecast = inputs.forecast(recipe, run)
    machine = Usage(**{resource: MOST_USED * amount for resource, amount in asdict(forecast).items()})

    if case.scarce:
        small_machine = replace(AMPLE, **{case.scarce: SCARCE_SHARE * getattr(forecast, case.scarce)})
        message = refuse(inputs, recipe, run, small_machine)
        if remedies := heavy_runs.list_remedies(message):
            recipe = config.load(TrainRecipe, recipe, random.Random(seed).choice(remedies))
            forecast = inputs.forecast(recipe, run)
            machine = small_machine
    without_fsdp_buffers = forecast_without_fsdp_buffers(inputs, recipe, run)

    used = inputs.train(recipe, run, machine)

    assert_is_as_forecast(used, forecast, without_fsdp_buffers)
    assert not runs.events(run, "no_sample")


def test_lora_needs_no_gpu_memory_for_a_copy_of_the_frozen_weights(inputs, tmp_path):
    """With a text cache, the frozen weights of the transformer are most of what the GPU holds."""
    recipe = inputs.recipe(["model.lora_rank=8", "adam.ema_decay=0.9", "phases.0.steps=1"])
    recipe = inputs.with_text_cache(recipe, tmp_path / "texts")
    forecast = inputs.forecast(recipe, tmp_path / "run")

    used = inputs.train(recipe, tmp_path / "run", replace(AMPLE, gpu=MOST_USED * forecast.gpu))

    transformer_bytes = sum(weight.nbytes for weight in runs.weights(tmp_path / "run").values())
    assert transformer_bytes < used.gpu < 2 * transformer_bytes


def test_a_machine_without_main_memory_for_a_checkpoint_of_offloaded_weights_is_refused(inputs, tmp_path):
    recipe = inputs.recipe(["parallel.offload=true"])
    used = inputs.train(recipe, tmp_path / "measured")

    message = refuse(inputs, recipe, tmp_path / "run", replace(AMPLE, host=used.host / MOST_USED))

    assert message.startswith("While it saves a checkpoint")
    assert ["parallel.offload=false"] in heavy_runs.list_remedies(message)


def test_held_out_clips_that_are_too_large_for_the_gpu_are_refused(inputs, tmp_path, monkeypatch):
    """The decoder is trained on small clips, and is evaluated on large ones only after the last step."""
    sizes = [TRAINED_SIZE.model_dump(), HELD_OUT_SIZE.model_dump()]
    options = [*TINY_BASE, "phases=[{stage: {kind: decoder}, steps: 1}]"]
    recipe = inputs.recipe([*options, f"sizes={sizes}"])
    machine = replace(AMPLE, gpu=inputs.forecast(recipe, tmp_path).gpu / 2)

    assert "activations take about" in refuse(inputs, recipe, tmp_path, machine)

    monkeypatch.setattr(checks, "check_memory", lambda _: None)
    message = refuse(inputs, recipe, tmp_path, machine)
    assert "ran out of memory in a trial validation" in message

    (remedy,) = heavy_runs.list_remedies(message)
    inputs.train(config.load(TrainRecipe, recipe, remedy), tmp_path, machine)
