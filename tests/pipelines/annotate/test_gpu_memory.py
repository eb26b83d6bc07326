"""What the networks need of a GPU: room for every copy of them, and exact products."""

from types import SimpleNamespace

import pytest
import torch

from tests.support.gpu.card import needs_gpu
from worldreel.annotate.networks import weights
from worldreel.annotate.networks.sea_raft import Correlation
from worldreel.pipelines.annotate import gpu_memory, labeler, pools
from worldreel.pipelines.engine.tasks import Failure
from worldreel.pipelines.engine.workers import worker_process
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.geometry import filters
from worldreel.shared.process import device

HALVES = [f"{stage}.gpus=0.5" for stage in ("flow", "depth", "motion", "caption")]
PAPER_HALVES = [*HALVES, "cameras.gpus=0.5"]


def start(monkeypatch: pytest.MonkeyPatch, recipe: str, options: list[str], card_gib: float) -> str:
    """Starts the process with a recipe's networks on a GPU of this size, and returns why it refuses that GPU, or ""."""
    monkeypatch.setattr(device, "default", lambda: torch.device("cuda"))
    monkeypatch.setattr(torch.cuda, "get_device_properties", lambda _: SimpleNamespace(total_memory=card_gib * 2**30))
    monkeypatch.setattr(torch, "set_num_threads", lambda _: None)
    monkeypatch.setattr("cv2.setNumThreads", lambda _: None)

    def stop_before_loading(*_: object) -> None:
        raise RuntimeError("it fits")

    monkeypatch.setattr(labeler.verdicts, "is_switched_off", stop_before_loading)
    monkeypatch.setattr("worldreel.annotate.networks.sharing.Host", stop_before_loading)

    worker, *_ = pools.workers(annotate_recipe(recipe, options), [{"CPU": 32.0, "GPU": 2.0}])
    _, outcome = worker_process.load(worker.networks or worker)
    assert isinstance(outcome, Failure)
    return "" if "it fits" in outcome.message else outcome.message


@pytest.mark.parametrize(
    ("recipe", "options", "card_gib"),
    [
        ("paper", [], 24),
        ("paper", PAPER_HALVES, 40),
        ("paper", [*PAPER_HALVES, "fleet.workers=1"], 24),  # only one of the two shares is used
        ("open", [], 8),
        ("open", [option.replace("0.5", "0.6") for option in HALVES], 8),
        ("open", HALVES, 16),
    ],
)
def test_a_gpu_with_room_for_all_copies_of_the_networks_is_accepted(
    monkeypatch: pytest.MonkeyPatch, recipe: str, options: list[str], card_gib: int
) -> None:
    assert start(monkeypatch, recipe, options, card_gib) == ""


@pytest.mark.parametrize(
    ("recipe", "options", "card_gib"),
    [("paper", PAPER_HALVES, 24), ("open", HALVES, 12), ("open", ["fleet.share_networks=false"], 8)],
)
def test_a_gpu_with_room_for_only_one_copy_is_refused_with_options_that_make_it_fit(
    monkeypatch: pytest.MonkeyPatch, recipe: str, options: list[str], card_gib: int
) -> None:
    message = start(monkeypatch, recipe, options, card_gib)
    assert f"the GPU has {card_gib}.0 GiB, but it would hold 2 copies of the networks" in message

    advised = message.split("`")[1].split()[1::2]
    assert start(monkeypatch, recipe, options + advised, card_gib) == ""


def test_the_need_of_open_includes_the_work_of_its_most_demanding_network(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "0.3 GiB for the work of flow" in start(monkeypatch, "open", [], 6)

    large = gpu_memory.estimate_bytes(annotate_recipe("open", ["cut.height=704", "cut.width=1280"]))
    assert large["the work of flow"] / 2**30 == pytest.approx(1.34, abs=0.01)  # as `bench_gpu_needs` counts it


@needs_gpu
def test_tf32_reaches_neither_the_correlation_nor_a_homography(request: pytest.FixtureRequest) -> None:
    features = torch.randn(2, 1, 64, 16, 16).cuda()
    images = torch.rand(1, 8, 720, 1).cuda()
    homography = torch.tensor([[[1.0003, 0.0, 0.3], [0.0, 1.0, 0.0], [0.0, 0.0, 1.0]]]).cuda()

    def compute() -> list[torch.Tensor]:
        finest = Correlation(features[0], features[1], 4096).finest
        assert finest is not None
        return [finest.cpu(), filters.warp_by_homographies(images, torch.arange(1).numpy(), homography).cpu()]

    request.addfinalizer(lambda: setattr(torch.backends.cuda.matmul, "allow_tf32", False))
    torch.backends.cuda.matmul.allow_tf32 = False
    exact = compute()
    torch.backends.cuda.matmul.allow_tf32 = True  # as TORCH_ALLOW_TF32_CUBLAS_OVERRIDE=1 does in NVIDIA's containers

    weights.device_of(1.0)

    assert all(map(torch.equal, compute(), exact))
