"""The main memory of a run on two machines with four GPUs each."""

import pytest
import torch

from tests.support.training import ranks
from worldreel.train.config import Parallel
from worldreel.train.forecast import host
from worldreel.train.saved import loading
from worldreel.train.step.parallel import World


@pytest.mark.parametrize(
    ("config", "first_machine", "second_machine"),
    [
        (Parallel(mode="fsdp"), 1.5, 1.5),
        (Parallel(mode="hybrid"), 3, 0),
        (Parallel(mode="ddp"), 3, 0),
        (Parallel(mode="fsdp", offload=True), 2 + 1.5, 2 + 1.5),
        (Parallel(mode="hybrid", offload=True), 4 + 3, 4),
    ],
)
def test_only_the_machines_of_the_first_replica_copy_a_checkpoint(config, first_machine, second_machine):
    """The expected values are multiples of the weights. A checkpoint has 3, and the offloaded state has 4."""
    recipe = ranks.generator(1, parallel=config)
    with torch.device("meta"):
        models = loading.build(recipe.model)
    weight_bytes = sum(weight.nbytes for weight in models.dit.parameters())

    for rank, multiple in (0, first_machine), (3, first_machine), (4, second_machine):
        world = World(rank=rank, size=8, device=torch.device("cuda"), group=None, ranks_per_machine=4)
        assert host.of_checkpoint(recipe, models, world, num_ranks=4) == multiple * weight_bytes
