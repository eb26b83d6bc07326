"""Python names that a release documented can be imported for ever. A new place goes into worldreel_old_imports.py."""

import warnings
from importlib import import_module
from pathlib import Path

import pytest

from worldreel.curate.checks import Checks
from worldreel.shared.config import Config

DOCUMENTED = {
    "b531e8c": """
        annotate.annotator: Annotator FlowModel PairFlow
        annotate.screen: PUBLISHED
        curate.check: Limit
        curate.corrupt: CORRUPTIONS
        curate.select: Checks curate
        curate.usable: Usable
        pipelines.cli: main
        shared.clip: AnnotatedClip Cameras Depth Flow Motion
        shared.knobs: Knobs dump load
        shared.shards: index_foreign read_clips
        train.losses: Losses Term
        train.loop: PAPER TINY train
        train.recipe: Adam Keeping Phase TINY TrainRecipe
    """,
    "71253f1": """
        annotate.annotator: Annotator
        annotate.datasets.dataset: About Choice Facts Frame Scene
        annotate.screen: PUBLISHED
        curate.check: Limit
        curate.corrupt: CORRUPTIONS
        curate.usable: Usable
        pipelines.engine.ray_pool: connect
        shared.clip: Depth
        shared.config: Config dump load
        shared.files: list_files open_input
        shared.plugins: kinds
        shared.read_member: read_member
        shared.shards: read_clips
        shared.video: frames probe
        train.loop: train
        train.loss: Term
        train.models.dit: widen
        train.models.dpt: TemporalDPT
    """,
    "4adf171": """
        annotate.annotator: Annotator
        annotate.datasets.dataset: About Choice Facts Frame Scene
        annotate.networks.moge2: MoGe2
        curate.check: Check Limit
        shared: files
        shared.clip: Depth
        shared.files: list_files open_input
        shared.read_member: read_member
        shared.shards: read_clips
        train.loop: train
        train.loss: Term
    """,
    "aa97915": """
        annotate.annotator: Annotator RawDepth
        annotate.datasets.dataset: About Choice Facts Frame Scene
        annotate.drivers.protocol: serve
        annotate.labels: LABELS
        annotate.networks: clip_vision geometry_crafter
        annotate.networks.moge: MoGe
        annotate.networks.pointmap_vae: PointmapVAE
        annotate.networks.sea_raft: SeaRAFT
        annotate.networks.sharing: shareable
        annotate.networks.svd_unet: SVDUNet
        curate.check: Check Thresholds
        pipelines.engine: ray_pool
        pipelines.recipes: AnnotateRecipe DepthChoice
        shared: files video
        shared.clip: RawDepth
        shared.source_map: load_frames
        train.config.losses: Decoding
        train.loop: train
        train.loss: Term
        train.models.dit: widen
        worldreel: AnnotatedClip ClipDataset label read_clips
    """,
    "53f2311": """
        annotate.annotator: Annotator
        annotate.datasets.dataset: About Choice Facts Frame Scene
        annotate.networks: sharing
        curate.check: Check Thresholds
        shared: files
        shared.clip: RawDepth
        shared.errors: InputError
        shared.source_map: load_frames
        train.loop: train
        train.loss: Term
        train.models.dit: widen
        worldreel: AnnotatedClip read_clips
    """,
    "2dfab80": """
        annotate.labels: Labels
        pipelines: recipes
        pipelines.export.viewer: show
        pipelines.train.generate: generator save_clip
        shared: config files
        shared.plugins: kinds
    """,
    "30c196c": """
        annotate.labels: Labels
        shared.clip: RawDepth
        shared.errors: InputError
        worldreel: ClipDataset generate label read_clips stream_clips
    """,
    "0aa322a": """
        curate.check: Check Thresholds
        shared.source_map: load_frames
        worldreel: ClipDataset generate label read_clips stream_clips
    """,
    "27e8fa2": """
        annotate.annotator: Annotator
        annotate.datasets.dataset: Choice
        annotate.labels: Labels
        curate.check: Check
        shared.shards: read_clips
        train.loss: Term
    """,
    "808721d": """
        train.inputs.augmentation: Augmentation
        train.inputs.condition: Condition
        worldreel: track
    """,
    "ff3c33c": """
        shared.clip: RawDepth
        shared.errors: InputError
        shared.source_map: load_frames
        train.models.parts: build
        worldreel: decode
    """,
    "c9ccd00": """
        worldreel: Shot ShotFrame read_shots
    """,
    "53de6f2": """
        annotate.annotator: PairFlow
    """,
    "5667d73": """
        shared.files: list_files open_input
        worldreel: ClipDataset stream_clips
    """,
    "a1270cd": """
        train.data.sample: Batch
        worldreel: __version__
    """,
}
PATHS = """
    annotate/drivers/protocol.py pipelines/cluster.yaml pipelines/kuberay.yaml pipelines/slurm.sh shared/read_member.py
    train/weights/rooms/room.png
"""
"""Files that a manual told users to copy, or to pass to a command."""


@pytest.mark.parametrize(
    "line", sorted({line.strip() for text in DOCUMENTED.values() for line in text.splitlines()[1:-1]})
)
def test_documented_imports_give_the_same_objects_with_and_without_the_worldreel_prefix(line: str):
    module, names = line.split(": ")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        old = {}
        new = {}
        exec(f"from {module} import {', '.join(names.split())}", old)
        exec(
            f"from {'worldreel' if module == 'worldreel' else 'worldreel.' + module} import {', '.join(names.split())}",
            new,
        )
    assert all(old[name] is new[name] for name in names.split())


def test_every_stored_release_has_its_names_listed():
    assert set(DOCUMENTED) == {path.name.partition(".")[0] for path in Path(__file__).parent.glob("*.tar.xz")}


@pytest.mark.parametrize("path", PATHS.split())
def test_a_documented_file_stays_where_it_was(path: str):
    assert (Path(__file__).parents[2] / path).is_file()


def test_renamed_classes_import_under_their_old_names_with_a_deprecation_warning():
    with pytest.warns(DeprecationWarning, match=r"shared\.knobs\.Knobs is now worldreel\.shared\.config\.Config"):
        from shared.knobs import Knobs  # pyright: ignore[reportMissingImports]
    with pytest.warns(DeprecationWarning, match=r"curate\.select\.Checks is now worldreel\.curate\.checks\.Checks"):
        from curate.select import Checks as old_checks  # pyright: ignore[reportAttributeAccessIssue]
    assert (Knobs, old_checks) == (Config, Checks)


def test_unknown_names_still_raise_import_errors():
    with pytest.raises(ImportError, match="cannot import name 'Nonsense'"):
        from curate.select import Nonsense  # noqa: F401  # pyright: ignore[reportAttributeAccessIssue]
    with pytest.raises(ModuleNotFoundError):
        import_module("shared.nonsense")
