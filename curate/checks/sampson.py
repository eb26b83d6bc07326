"""Whether flow follows the epipolar lines of the cameras: a test of poses and flow that needs no depth."""

from typing import TYPE_CHECKING, ClassVar

from curate.check import GEOMETRY, Check, Thresholds

if TYPE_CHECKING:
    from torch import Tensor

    from curate.label_grid import View


class Sampson(Check):
    """Root of the Sampson error (x'ᵀFx)² / ((Fx)₁² + (Fx)₂² + (Fᵀx')₁² + (Fᵀx')₂²), in px at 720 wide."""

    complaint: ClassVar[str] = "the cameras do not fit the flow"
    doubts: ClassVar = GEOMETRY
    notices: ClassVar = {"sampson_px": ("rotation_jitter",)}
    is_confidence: ClassVar[bool] = True
    sampson_px: Thresholds | None = Thresholds(flag_above=0.8, fail_above=1.2)
    """Median over static matches that are four frames apart."""
    sampson_p90_px: Thresholds | None = Thresholds(flag_above=10.0)
    """90th percentile."""

    @staticmethod
    def measure(view: "View") -> dict[str, float | None]:
        import torch

        from curate.label_grid import median, quantile

        stride = max(view.cycle, default=0)
        cycle = view.cycle.get(stride)
        if cycle is None or view.world_from_cam is None or not len(cycle.forward):
            return {}
        start = torch.arange(len(cycle.forward)) * stride
        fundamental, baseline = fundamental_matrices(view, start, start + stride)
        moves = baseline > 1e-4 * (view.median_depth or float(baseline.max()))
        error = view.to_reference * sampson_distance(fundamental, view.uv, view.uv + cycle.forward)
        usable = view.static[start] & cycle.agrees & moves[:, None]
        return {"sampson_px": median(error[usable]), "sampson_p90_px": quantile(error[usable], 0.9)}


def fundamental_matrices(view: "View", now: "Tensor", then: "Tensor") -> "tuple[Tensor, Tensor]":
    """(P 3 3: F with x'ᵀFx = 0 for x in frame `now` and x' in frame `then`, P: lengths of the baselines)."""
    import torch

    from shared import camera

    assert view.world_from_cam is not None
    assert view.intrinsics is not None
    then_from_now = camera.invert(view.world_from_cam[then]) @ view.world_from_cam[now]
    x, y, z = then_from_now[:, :3, 3].unbind(-1)
    zero = torch.zeros_like(x)
    cross = _matrices(zero, -z, y, z, zero, -x, -y, x, zero)
    essential = cross @ then_from_now[:, :3, :3]
    inverse_now, inverse_then = (_inverse_intrinsics(view.intrinsics[frames]) for frames in (now, then))
    return inverse_then.transpose(1, 2) @ essential @ inverse_now, then_from_now[:, :3, 3].norm(dim=-1)


def sampson_distance(fundamental: "Tensor", uv: "Tensor", uv_then: "Tensor") -> "Tensor":
    """P N: root of the Sampson error, in pixels."""
    import torch

    x, y = (torch.nn.functional.pad(points, (0, 1), value=1.0) for points in (uv.expand_as(uv_then), uv_then))
    line, line_back = x @ fundamental.transpose(1, 2), y @ fundamental
    off = (y * line).sum(-1).square()
    return (off / (line[..., :2].square().sum(-1) + line_back[..., :2].square().sum(-1)).clamp(min=1e-300)).sqrt()


def _inverse_intrinsics(intrinsics: "Tensor") -> "Tensor":
    """P 3 3: K⁻¹."""
    import torch

    fx, fy, cx, cy = intrinsics.unbind(-1)
    zero, one = torch.zeros_like(fx), torch.ones_like(fx)
    return _matrices(1 / fx, zero, -cx / fx, zero, 1 / fy, -cy / fy, zero, zero, one)


def _matrices(*entries: "Tensor") -> "Tensor":
    """P 3 3, from nine entries, row by row."""
    import torch

    return torch.stack(entries, -1).unflatten(-1, (3, 3))
