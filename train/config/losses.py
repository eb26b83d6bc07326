"""The options of the losses."""

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ...shared.config import Config
from ...shared.plugins import with_installed
from ..loss import SCENE, Term, Weight


class SceneTerm(Term):
    """A loss of depth or the sky."""

    parts: ClassVar[frozenset[str]] = SCENE
    labels: ClassVar[tuple[str, ...]] = ("depth",)


class PointsTerm(SceneTerm):
    """A loss of the pointmap."""

    labels: ClassVar[tuple[str, ...]] = ("depth", "cameras")


class CamerasTerm(SceneTerm):
    normalize: bool = True
    """Divide the error of each camera parameter by its usual spread (`train.models.pose.SPREAD`). Otherwise the errors are so small
    that a short training ignores them."""
    huber_delta: Annotated[float, Field(gt=0)] = 1.0
    """The threshold of the Huber loss on the error of each camera parameter."""

    labels: ClassVar[tuple[str, ...]] = ("cameras",)


class MaskTerm(Term):
    """A loss of the motion mask."""

    parts: ClassVar[frozenset[str]] = frozenset({"motion.dynamic"})
    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class SceneFlowTerm(Term):
    weight: Weight = 5.0
    """The weight of this loss in the total."""
    foreground: Weight | None = None
    """The extra weight of dynamic pixels in one mean over all pixels; static ones have the weight 1. With null, both
    kinds have a mean of their own, relative to the speed of the sample's objects, so that small and slow ones count."""

    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class BranchFlowTerm(Term):
    """A loss of the optical flow that points, cameras and scene flow imply."""

    labels: ClassVar[tuple[str, ...]] = ("depth", "cameras", "dynamic")


L2_OVER_L1 = (480 * 720) ** -0.5
"""‖x‖₂ / ‖x‖₁ of a constant map at the paper's size. The paper sums norms in L_reg and absolute differences in L_dpt. Here both are
means, and this factor on the weights of L_reg keeps the paper's balance. Without it, the depth error of a small model is 1.6 times
as large (`tests/benchmarks/bench_joint.py`). docs/paper.md gives the options that follow the paper literally."""


class DepthConsistencyTerm(Term):
    weight: Weight = 12 * L2_OVER_L1
    """The weight of this loss in the total. The default matches the paper's sum over 12 pairs for each latent frame. A weight of 1
    flattens the scene."""
    num_random_pairs: Annotated[int, Field(ge=0)] | None = 8
    """The number of random pairs of latent frames for each clip, in addition to all neighboring pairs. With null, all pairs."""
    max_depth_gap: Annotated[float, Field(gt=0)] | None = 0.05
    """A point counts as occluded if its labeled depths in the two frames differ by more than this fraction. With null, occluded
    points count too."""

    parts: ClassVar[frozenset[str]] = SCENE | {"motion.dynamic"}
    labels: ClassVar[tuple[str, ...]] = ("depth", "cameras", "dynamic")


class SmoothFlowTerm(Term):
    """A loss of differences in the scene flow of dynamic pixels."""

    parts: ClassVar[frozenset[str]] = SCENE | {"motion.dynamic", "motion.key_scene_flow_valid"}
    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class FlowTerm(Term):
    """A loss that needs optical flow and the motion mask only."""

    parts: ClassVar[frozenset[str]] = frozenset({"cameras", "key_flow", "motion.dynamic"})
    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class CorrespondenceTerm(FlowTerm):
    """A loss between the pixels that optical flow matches."""

    labels: ClassVar[tuple[str, ...]] = ("flow", "dynamic")


class AgreementTerm(FlowTerm):
    """A loss between the decoder's own outputs."""

    labels: ClassVar[tuple[str, ...]] = ("flow",)


class ReprojectionTerm(CorrespondenceTerm):
    huber_delta_diagonals: Annotated[float, Field(gt=0)] = 0.005
    """The threshold of the Huber loss on the flow error, as a fraction of the image diagonal."""


@with_installed("losses", switched_on=False)
class Decoding(Config):
    """L_dpt = L_depth + L_pc + L_cam + L_mask + 5 L_flow (equation 2). A loss that is set to null is left out."""

    depth: SceneTerm | None = SceneTerm()
    points: PointsTerm | None = PointsTerm()
    cameras: CamerasTerm | None = CamerasTerm()
    mask: MaskTerm | None = MaskTerm()
    scene_flow: SceneFlowTerm | None = SceneFlowTerm()
    sky: SceneTerm | None = SceneTerm()
    """The cross entropy of the sky mask, which the paper does not have. Without it, generated sky is a surface in the scene."""
    flow: BranchFlowTerm | None = None
    """The error of the optical flow of a motion branch, which learns much faster with it. Other decoders have no such loss."""


class Regularizing(Config):
    """L_reg = L_reg(depth) + L_reg(flow) (equation 3)."""

    depth_consistency: DepthConsistencyTerm | None = DepthConsistencyTerm()
    smooth_flow: SmoothFlowTerm | None = SmoothFlowTerm(weight=L2_OVER_L1)
    reduction: Literal["mean", "sum"] = "mean"
    """How pixels, frames and pairs of frames are combined. Equation 3 has sums; means do not depend on the size of a clip."""


class SelfSupervision(Config):
    """Losses without labels of depth, points or scene flow: they need only optical flow and the motion mask found with it."""

    reprojection: ReprojectionTerm | None = ReprojectionTerm()
    """Optical flow must equal the motion of the projected points, which includes scene flow at dynamic pixels."""
    static_depth: CorrespondenceTerm | None = CorrespondenceTerm()
    """Static pixels that optical flow matches must have the same position in the world."""
    agreement: AgreementTerm | None = AgreementTerm()
    """Points must equal the unprojected depth, static pixels must have no scene flow, and the mean distance must be 1."""
    mask: MaskTerm | None = MaskTerm()
    smooth_flow: FlowTerm | None = FlowTerm()
