"""Every option of training. This package imports nothing heavy. The paper's recipe is in `train.config.recipes`."""

# ruff: noqa: F401

from .experimental_stages import Autoencoder, Rendering, SelfSupervised
from .inputs import Augmentations, Conditions
from .losses import (
    BranchFlowTerm,
    CamerasTerm,
    Decoding,
    DepthConsistencyTerm,
    MaskTerm,
    PointsTerm,
    Regularizing,
    SceneFlowTerm,
    SceneTerm,
    SelfSupervision,
)
from .model import (
    PAPER_MODEL,
    SIZES,
    DecoderConfig,
    LatentConfig,
    ModelConfig,
    Size,
    TextConfig,
    largest_size,
    nearest_size,
)
from .run import Adam, Change, Logging, Parallel, Phase, Reading, Saving, ScheduledPhase, TrainRecipe
from .stage_needs import LABELS
from .stages import Decoder, Denoising, Generator, Joint, Stage
