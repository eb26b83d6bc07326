"""The options of the losses."""

from typing import Annotated, ClassVar, Literal

from pydantic import Field

from ...shared.config import Config
from ...shared.plugins import with_installed
from ..loss import SCENE, Term, Weight


class SceneTerm(Term):
    """A loss that compares the predicted depth maps, or the predicted sky mask, with the clip's labels."""

    parts: ClassVar[frozenset[str]] = SCENE
    labels: ClassVar[tuple[str, ...]] = ("depth",)


class PointsTerm(SceneTerm):
    """A loss that compares each pixel's predicted 3-D point with the point that its labeled depth and camera give."""

    labels: ClassVar[tuple[str, ...]] = ("depth", "cameras")


class CamerasTerm(SceneTerm):
    """A loss that compares the predicted camera poses and fields of view with the clip's labels."""

    normalize: bool = True
    """Divide the error of each camera parameter by that parameter's typical range. Otherwise, camera errors are so
    small compared with the other losses that a short training ignores them."""
    huber_delta: Annotated[float, Field(gt=0)] = 1.0
    """The error of a camera parameter above which the Huber loss changes from quadratic to linear."""

    labels: ClassVar[tuple[str, ...]] = ("cameras",)


class MaskTerm(Term):
    """A loss that compares the predicted mask of moving objects with the clip's motion mask."""

    parts: ClassVar[frozenset[str]] = frozenset({"motion.dynamic"})
    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class SceneFlowTerm(Term):
    """A loss that compares the predicted 3-D motion of each pixel with the clip's scene flow."""

    weight: Weight = 5.0
    """The factor by which the scene flow loss is multiplied before the losses are summed (the paper's λ_flow)."""
    foreground: Weight | None = None
    """The extra weight of moving pixels in the scene flow loss: with 9, a moving pixel counts 10 times as much as a
    static one. With null, moving and static pixels are averaged separately, and errors are divided by the objects'
    speed, so that small or slow objects still matter."""

    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class BranchFlowTerm(Term):
    """A loss that compares the predicted optical flow with the flow that the clip's 3-D labels imply."""

    labels: ClassVar[tuple[str, ...]] = ("depth", "cameras", "dynamic")


L2_OVER_L1 = (480 * 720) ** -0.5
"""The ratio ‖x‖₂ / ‖x‖₁ of a constant map at the paper's resolution.

The paper sums norms in L_reg and absolute differences in L_dpt. Here both are means, and this factor on the weights of
L_reg keeps the paper's balance. Without it, the depth error of a small model is 1.6 times as large
(`tests/benchmarks/bench_joint.py`). docs/paper.md gives the options that follow the paper literally.
"""


class DepthConsistencyTerm(Term):
    """A loss that compares the depth of static surfaces between frames."""

    weight: Weight = 12 * L2_OVER_L1
    """The factor by which the depth consistency loss is multiplied before the losses are summed. The default reproduces
    the paper's balance of losses. A weight near 1 makes the predicted scenes flat."""
    num_random_pairs: Annotated[int, Field(ge=0)] | None = 8
    """The number of random pairs of frames whose depth is compared in each sample, in addition to all neighboring
    pairs. With null, all pairs are compared."""
    max_depth_gap: Annotated[float, Field(gt=0)] | None = 0.05
    """The depth consistency loss skips a point as occluded if its depth labels in the two frames disagree by more than
    this fraction. With null, no point is skipped as occluded."""

    parts: ClassVar[frozenset[str]] = SCENE | {"motion.dynamic"}
    labels: ClassVar[tuple[str, ...]] = ("depth", "cameras", "dynamic")


class SmoothFlowTerm(Term):
    """A loss that penalizes differences in the predicted scene flow between neighboring pixels that both move."""

    parts: ClassVar[frozenset[str]] = SCENE | {"motion.dynamic", "motion.key_scene_flow_valid"}
    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class FlowTerm(Term):
    """A self-supervised loss, which needs no labels other than optical flow and the motion mask."""

    parts: ClassVar[frozenset[str]] = frozenset({"cameras", "key_flow", "motion.dynamic"})
    labels: ClassVar[tuple[str, ...]] = ("dynamic",)


class CorrespondenceTerm(FlowTerm):
    """A loss that compares the predictions for two frames at the pixels that optical flow matches."""

    labels: ClassVar[tuple[str, ...]] = ("flow", "dynamic")


class AgreementTerm(FlowTerm):
    """A loss that makes the predicted depth, points, cameras and scene flow agree with each other."""

    labels: ClassVar[tuple[str, ...]] = ("flow",)


class ReprojectionTerm(CorrespondenceTerm):
    """A loss that compares projected points with optical flow."""

    huber_delta_diagonals: Annotated[float, Field(gt=0)] = 0.005
    """The reprojection error above which the Huber loss changes from quadratic to linear, as a fraction of the image
    diagonal."""


@with_installed("losses", switched_on=False)
class Decoding(Config):
    """The losses that compare the decoder's predictions with the labels (L_dpt, equation 2 of the paper)."""

    depth: SceneTerm | None = SceneTerm()
    """The loss on the predicted depth maps. With null, this loss is off."""
    points: PointsTerm | None = PointsTerm()
    """The loss on the predicted pointmaps, which hold a 3-D point for each pixel. With null, this loss is off."""
    cameras: CamerasTerm | None = CamerasTerm()
    """The loss on the predicted camera poses and fields of view. With null, this loss is off."""
    mask: MaskTerm | None = MaskTerm()
    """The loss on the predicted mask of moving objects. With null, this loss is off."""
    scene_flow: SceneFlowTerm | None = SceneFlowTerm()
    """The loss on the predicted scene flow, which is the 3-D motion of each pixel. With null, this loss is off."""
    sky: SceneTerm | None = SceneTerm()
    """The loss on the predicted sky mask, which keeps generated sky from becoming a surface. The paper does not have
    it. With null, this loss is off."""
    flow: BranchFlowTerm | None = None
    """The loss on the optical flow that the decoder predicts if `model.decoder.motion_branch` is above 0. It speeds up
    the training of that branch. With null, this loss is off."""


class Regularizing(Config):
    """The losses that make the decoder's predictions consistent in space and time (L_reg, equation 3 of the paper)."""

    depth_consistency: DepthConsistencyTerm | None = DepthConsistencyTerm()
    """A loss that makes the predicted depth of static surfaces agree between frames. With null, this loss is off."""
    smooth_flow: SmoothFlowTerm | None = SmoothFlowTerm(weight=L2_OVER_L1)
    """A loss that makes the predicted scene flow of moving objects vary smoothly between neighboring pixels. With null,
    this loss is off."""
    reduction: Literal["mean", "sum"] = "mean"
    """Whether the regularizing losses are averaged or summed over pixels and frames. The paper sums them, but a mean
    lets the same weights suit every sample size."""


class SelfSupervision(Config):
    """Losses that need only optical flow and motion masks, and no labels of depth, cameras or scene flow."""

    reprojection: ReprojectionTerm | None = ReprojectionTerm()
    """A loss that makes the predicted 3-D points, projected into a later frame, agree with the optical flow. With null,
    this loss is off."""
    static_depth: CorrespondenceTerm | None = CorrespondenceTerm()
    """A loss that gives a static point the same predicted 3-D position in two frames. Optical flow matches the pixels.
    With null, this loss is off."""
    agreement: AgreementTerm | None = AgreementTerm()
    """A loss that makes the decoder's outputs agree: points match the unprojected depth, static pixels have no scene
    flow, and the scene's mean distance is 1. With null, this loss is off."""
    mask: MaskTerm | None = MaskTerm()
    """The loss on the predicted mask of moving objects. With null, this loss is off."""
    smooth_flow: FlowTerm | None = FlowTerm()
    """A loss that makes the predicted scene flow of moving objects vary smoothly between neighboring pixels. With null,
    this loss is off."""
