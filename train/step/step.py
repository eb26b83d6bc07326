"""Holds the inputs of one optimizer step, and the results that are collected as it proceeds."""

from dataclasses import dataclass, field

from torch import Tensor

from ..config import ScheduledPhase
from ..data.noise import Noise
from ..data.reader import Failure
from ..data.sample import Batch
from .parallel import World


@dataclass(frozen=True, kw_only=True, eq=False)
class MicroBatch:
    """The samples that one rank processes at once, on its device."""

    samples: Batch
    noise: Noise
    loss_divisor: Tensor
    """The rank's number of samples in the whole step. With it, the gradients add up to the mean over the batch."""
    weight: float
    """The sum of the samples' weights. A sample that could not be read has the weight 0."""
    failures: tuple[Failure, ...]
    is_last: bool
    """Whether this is the last micro-batch of its step."""
    waited_seconds: float
    """How long the rank had to wait for these samples."""


@dataclass
class Step:
    """The losses, gradient norm and read failures of one optimizer step, collected over its micro-batches.

    After `sum_over_ranks`, everything but `micro_batches` is the same on every rank.
    """

    phase: ScheduledPhase
    number: int
    """The number of steps that the run has done before this one."""
    micro_batches: list[tuple[dict[str, Tensor], tuple[str, ...]]] = field(default_factory=list)
    """The losses and the clip IDs of each micro-batch of this rank."""
    failures: list[Failure] = field(default_factory=list)
    """The samples that could not be read."""
    weight: float = 0.0
    """The sum of the samples' weights."""
    loss: float = 0.0
    grad_norm: float = 0.0
    """The norm of the gradient before clipping."""
    learning_rate: float = 0.0
    is_skipped: bool = False
    """Whether the step changes no weight, because none of its samples could be read or its gradient is a spike."""
    stops_run: bool = False
    """Whether any rank was asked to stop, so that this step is the last."""

    def add(self, micro: MicroBatch, losses: dict[str, Tensor]) -> None:
        """Records a micro-batch. Its losses stay on the device, because reading them would stall a GPU."""
        self.micro_batches.append(({name: loss.detach() for name, loss in losses.items()}, micro.samples.ids))
        self.weight += micro.weight
        self.failures += micro.failures

    def sum_over_ranks(self, world: World, asks_to_stop: bool = False) -> None:
        """Combines the step's loss, sample weight, read failures and stop requests across all ranks.

        A step without any readable sample is marked as skipped. Every rank must call it after its last micro-batch.
        """
        loss = sum(float(losses["total"]) for losses, _ in self.micro_batches) * self.phase.batch / world.data_size
        weight, loss, num_failures, num_stops = world.sum([self.weight, loss, len(self.failures), asks_to_stop])

        self.weight = weight / world.sequence
        self.loss = loss / weight if weight else 0.0
        self.failures = world.gather_samples(self.failures) if num_failures else []
        self.is_skipped = not weight
        self.stops_run = num_stops > 0

    def gather_clip_ids(self, world: World) -> list[str]:
        """Returns the clip IDs of the whole batch. Every rank must call it."""
        return world.gather_samples([clip for _, ids in self.micro_batches for clip in ids])
