"""Lists the Python names whose signatures are compared, besides those in `worldreel.__all__`."""

from tests.released import documented

OFFERED = """
    annotate.networks: clip_vision geometry_crafter moge moge2 pointmap_vae sea_raft svd_unet
    shared.clip: Cameras Depth Flow Motion Tracks
    train.data.sample: Batch
    train.models: dit dpt
"""
"""The classes of the labels, and the modules of networks that other programs use. A module stands for all its names."""


def list_documented_names() -> list[str]:
    """Returns names such as `shared.clip:Depth`."""
    names = set()
    for path in documented.read_list()["import"]:
        module, _, member = path.removeprefix("worldreel.").rpartition(".")
        names.add(f"{module}:{member}")
    for line in OFFERED.strip().splitlines():
        module, members = line.strip().split(": ")
        names.update(f"{module}:{member}" for member in members.split())
    return sorted(names)
