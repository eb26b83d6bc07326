"""Tells from their frames whether two clips show the same recording.

Hashes and embeddings cannot: takes from one fixed camera differ in a hundredth of the frame. So small frames are
aligned in time, space and color, and no region of any frame may then differ by more than encoding and another sampling
in time explain.
"""

from dataclasses import dataclass

import cv2
import numpy as np
from jaxtyping import Bool, Float32, Float64, UInt8

from ....shared.geometry.flow import read_along
from .alignment import MIN_FRAMES, align_motion, match_frames

SIZE = (96, 64)
"""Width and height at which frames are compared, whatever their shape."""
NOISE_LEVELS = 8.0
"""The difference, in levels of 255, that a region of a duplicate may have from the original."""
_MOTION_SIZE = (12, 8)
"""Width and height at which motion is compared. It is coarse, because a duplicate may be sampled at other moments."""
_MAX_MISMATCH = 0.2
_UNSTEADY_SHARE = 0.02
"""The share of the moving pixels that may differ where the motion as a whole is the same: between two frames, fine
texture and limbs can go there and back."""
_STEADIED_FRAMES = 8
"""The number of frames that are also compared without the camera's motion."""
_CAMERA_WINDOW_PX = 25
"""Flow that is averaged over a window of this side follows the camera, but no small object."""
_OTHER_MOMENTS = 0.1
"""Clips were sampled at other moments if their moving pixels differ by over this share of the change per frame."""
_MIN_DETAIL_CORRELATION = 0.7
"""The lowest correlation between the moving details of two clips that show the same recording. Real duplicates with
a logo or subtitles exceed 0.8. Different takes reach it only if a machine repeats its motion."""
_MIN_BRIEF_CORRELATION = 0.95
"""The same for the shortest overlap. The next frames of a smooth camera path reach 0.85 there. The threshold falls to
the one above at twice that length."""
_BLANK_LEVELS = 4.0
"""Nothing can be seen in frames whose luma has at most this standard deviation."""
_DETAIL_NOISE = 0.05
"""The variance of details, in squared gray levels, that is no evidence of motion."""
_ENCODING_LAPLACIAN = 12.0
"""The standard deviation of the Laplacian, in gray levels, that the blocks of a strong compression give to soft frames.
Less is no evidence of detail."""
_EDGE_SIGMA = 1.0
_BLUR_SIGMA = 0.8
_FEATURE_SCALE = 4
_MIN_INLIERS = 12
_MIN_AREA = 0.25
"""The share of a frame that a cropped copy must cover."""
_ABOVE_SUBTITLES = np.indices(SIZE[::-1])[0] < 0.75 * SIZE[1]
_UNREFINED_MISMATCH = 0.6
"""The largest difference in motion between a clip and its copy while the crop is only a guess."""
_ECC_CRITERIA = (cv2.TERM_CRITERIA_COUNT | cv2.TERM_CRITERIA_EPS, 30, 1e-4)
_REGION = (3, 3)
_NEARBY = (5, 5)

Frames = Float32[np.ndarray, "T h w 3"]
OtherFrames = Float32[np.ndarray, "S h w 3"]
Map = Float32[np.ndarray, "h w"]
Mask = Bool[np.ndarray, "h w"]
Overlap = list[tuple[float, float]]
"""The start and end of the shared footage in each of two clips, as fractions of that clip's length."""


@dataclass(frozen=True, eq=False)
class Footage:
    """A clip's downscaled frames and sharpness, by which it is compared with a possible duplicate."""

    frames: UInt8[np.ndarray, "T h w 3"]
    """Frames in luma and chroma: encoders keep colors less exactly, and in RGB that would count as a difference."""
    fps: float
    middle: UInt8[np.ndarray, "H W"]
    """The middle frame, gray and larger, by which cropped and mirrored duplicates are aligned."""
    detail: Float64[np.ndarray, "T 3"]
    """Three measures of each frame's sharpness at its stored size; see `_measure_detail`."""

    @classmethod
    def from_frames(cls, rgb: UInt8[np.ndarray, "T H W 3"], fps: float) -> "Footage":
        """Downscales a clip's RGB frames for the comparison with duplicates, and measures their sharpness."""
        small = (cv2.resize(frame, SIZE, interpolation=cv2.INTER_AREA) for frame in rgb)
        frames = np.stack([cv2.cvtColor(frame, cv2.COLOR_RGB2YCrCb) for frame in small])
        gray = [cv2.cvtColor(frame, cv2.COLOR_RGB2GRAY) for frame in rgb]
        size = SIZE[0] * _FEATURE_SCALE, SIZE[1] * _FEATURE_SCALE
        middle = cv2.resize(gray[len(gray) // 2], size, interpolation=cv2.INTER_AREA)
        return cls(frames, fps, middle, np.array([_measure_detail(frame) for frame in gray]))

    def detail_in(self, span: tuple[float, float]) -> list[float]:
        """Averages the sharpness measures over a time span, which is given in fractions of the clip's length."""
        first, end = (round(share * len(self.detail)) for share in span)
        return self.detail[first:end].mean(axis=0).tolist()


def _measure_detail(gray: UInt8[np.ndarray, "H W"]) -> Float64[np.ndarray, " 3"]:
    """Measures a frame's sharpness from its Laplacian, in a way that is comparable across resolutions and contrasts.

    Returns [max(detail, compression noise), detail, edge strength], where detail is the Laplacian's standard deviation.
    """
    laplacian = cv2.Laplacian(gray, cv2.CV_32F)
    fine = float(laplacian.std())
    coarser = cv2.GaussianBlur(laplacian, (0, 0), _EDGE_SIGMA)
    edges = float(np.square(coarser * coarser).mean()) ** 0.25
    return np.array([max(fine, _ENCODING_LAPLACIAN), fine, edges]) * gray.size / (float(gray.std()) + 1)


def find_overlap(clip: Footage, other: Footage, *, may_be_cropped: bool = False) -> Overlap | None:
    """Finds the time spans in which two clips show the same recording, or returns None if they do not.

    Either clip may be re-encoded, resized, brightened, trimmed or of another frame rate, and with `may_be_cropped` also
    cropped or mirrored. Without motion, the overlap must cover half of the shorter clip.
    """
    if clip.fps > other.fps:
        overlap = find_overlap(other, clip, may_be_cropped=may_be_cropped)
        return overlap and overlap[::-1]

    frames = clip.frames.astype(np.float32)
    other_frames = other.frames.astype(np.float32)
    step = other.fps / clip.fps
    if overlap := _align_and_compare(frames, other_frames, step, np.ones(SIZE[::-1], bool)):
        return overlap

    if not may_be_cropped or (transform := _find_transform(clip.middle, other.middle)) is None:
        return None
    warped, inside = _warp(frames, transform)
    return _compare_warped(warped, other_frames, step, inside) if inside.mean() > _MIN_AREA else None


def have_same_motion(clip: Footage, other: Footage) -> bool:
    """Returns whether two clips show the same moving details for a while, despite logos, subtitles or color changes.

    That does not make one a duplicate: two renderings of one scene may differ only by a small object.
    """
    frames, other_frames = (footage.frames.astype(np.float32) for footage in (clip, other))
    return _move_alike(frames, other_frames, other.fps / clip.fps, np.ones(SIZE[::-1], bool))


def is_edited_copy(clip: Footage, copy: Footage, clip_from_copy: Float64[np.ndarray, "2 3"]) -> bool:
    """Returns whether two clips show some of the same recording, even if one is cropped, mirrored or subtitled.

    `clip_from_copy` is a guess of the affine transform between their frames, in fractions of the width and height.
    """
    frames, copy_frames = (footage.frames.astype(np.float32) for footage in (clip, copy))
    step = copy.fps / clip.fps
    guess = cv2.invertAffineTransform(_to_pixels(clip_from_copy))
    warped, inside = _warp(frames, _refine_transform(frames, copy_frames, step, guess))

    if inside.mean() > _MIN_AREA:
        if any(_move_alike(warped, copy_frames, step, mask) for mask in (inside, inside & _ABOVE_SUBTITLES)):
            return True
        if _compare_warped(warped, copy_frames, step, inside):
            return True
    return have_same_motion(clip, copy) or find_overlap(clip, copy, may_be_cropped=True) is not None


def _to_pixels(transform: Float64[np.ndarray, "2 3"]) -> Float64[np.ndarray, "2 3"]:
    """Converts a transform between fractions of the width and height into one between pixels of frames of `SIZE`."""
    pixels_from_fractions = np.array([[SIZE[0], 0, -0.5], [0, SIZE[1], -0.5], [0, 0, 1]])
    return (pixels_from_fractions @ np.vstack([transform, (0, 0, 1)]) @ np.linalg.inv(pixels_from_fractions))[:2]


def _refine_transform(frames: Frames, copy: OtherFrames, step: float, guess: np.ndarray) -> np.ndarray:
    """Improves the affine transform from a clip to its copy, by aligning two frames that show the same moment."""
    warped, inside = _warp(frames, guess)
    inside &= _ABOVE_SUBTITLES
    alignment = align_motion(
        _make_thumbnails(warped, inside), _make_thumbnails(copy, inside), step, _UNREFINED_MISMATCH
    )
    middle = len(alignment.own) // 2 if alignment else 0
    own, matched = (alignment.own[middle], alignment.matched[middle]) if alignment else (0, 0)

    luma, copy_luma = (np.ascontiguousarray(frame[..., 0]) for frame in (frames[own], copy[matched]))
    mask = _ABOVE_SUBTITLES.astype(np.uint8)
    try:
        return cv2.findTransformECC(
            luma, copy_luma, guess.astype(np.float32), cv2.MOTION_AFFINE, _ECC_CRITERIA, mask, 5
        )[1]
    except cv2.error:  # it does not converge on unrelated frames
        return guess


def _warp(frames: Frames, transform: np.ndarray) -> tuple[Frames, Mask]:
    """Applies an affine transform to frames, and returns them with the mask of the area that they then cover."""
    inside = cv2.warpAffine(np.ones(SIZE[::-1], np.float32), transform, SIZE) > 0.99
    inside = cv2.erode(inside.astype(np.uint8), np.ones((5, 5), np.uint8)) > 0
    warped = np.stack([cv2.warpAffine(frame, transform, SIZE, borderMode=cv2.BORDER_REPLICATE) for frame in frames])
    return warped, inside


def _move_alike(frames: Frames, other: OtherFrames, step: float, inside: Mask) -> bool:
    """Returns whether the moving details of two clips are correlated in the mask `inside`, at some shift in time."""
    if step < 1:
        return _move_alike(other, frames, 1 / step, inside)

    alignment = align_motion(_make_thumbnails(frames, inside), _make_thumbnails(other, inside), step, _MAX_MISMATCH)
    if alignment is None:
        return False

    details = _moving_details(frames[alignment.own])[:, inside]
    other_details = _moving_details(other[alignment.matched])[:, inside]
    deviations = np.sqrt((details.var() + _DETAIL_NOISE) * (other_details.var() + _DETAIL_NOISE))
    least = np.interp(len(details), (MIN_FRAMES, 2 * MIN_FRAMES), (_MIN_BRIEF_CORRELATION, _MIN_DETAIL_CORRELATION))
    return bool((details * other_details).mean() > least * deviations)


def _moving_details(frames: Frames) -> Float32[np.ndarray, "T h w"]:
    """Isolates a video's moving texture, by band-pass filtering its luma and subtracting the mean over time.

    The filter removes smooth changes of lighting, and the subtraction removes the static scene.
    """
    blurred = (cv2.GaussianBlur(luma, (0, 0), _BLUR_SIGMA) for luma in frames[..., 0])
    details = np.stack([luma - cv2.blur(luma, (7, 7)) for luma in blurred])
    return details - details.mean(0)


def _compare_warped(warped: Frames, other: OtherFrames, step: float, inside: Mask) -> Overlap | None:
    """Works like `_align_and_compare`, but needs half of a clip: after a fitted warp, nearby views fit briefly."""
    overlap = _align_and_compare(warped, other, step, inside)
    return overlap if overlap and max(end - start for start, end in overlap) > 0.5 else None


def _align_and_compare(frames: Frames, other: OtherFrames, step: float, inside: Mask) -> Overlap | None:
    """Aligns two clips in time, and returns the span that they share in each, or None if their frames differ.

    `step` is the frame rate of `other` divided by that of `frames`. Only the pixels `inside` are compared.
    """
    frames, other = (
        np.stack([cv2.GaussianBlur(frame, (0, 0), _BLUR_SIGMA) for frame in clip]) for clip in (frames, other)
    )

    alignment = align_motion(_make_thumbnails(frames, inside), _make_thumbnails(other, inside), step, _MAX_MISMATCH)
    if alignment and _frames_match(frames[alignment.own], other[alignment.matched], inside, _UNSTEADY_SHARE):
        return [_span(alignment.own, len(frames)), _span(alignment.matched, len(other))]

    # If aligning the motion fails, as in a still scene, align the pixel values.
    if frames[..., 0][:, inside].std() <= _BLANK_LEVELS:
        return None
    indices, matched = _align_in_time(frames, other, step, inside)
    covers_motion = _holds_motion(frames, indices) and _holds_motion(other, matched)
    if covers_motion and _frames_match(frames[indices], other[matched], inside):
        return [_span(indices, len(frames)), _span(matched, len(other))]
    return None


def _make_thumbnails(frames: Frames, inside: Mask) -> Float32[np.ndarray, "T D"]:
    return np.stack(
        [cv2.resize(luma, _MOTION_SIZE, interpolation=cv2.INTER_AREA).ravel() for luma in frames[..., 0] * inside]
    )


def _span(indices: np.ndarray, count: int) -> tuple[float, float]:
    return int(indices[0]) / count, int(indices[-1] + 1) / count


def _frames_match(frames: Frames, other: Frames, inside: Mask, unsteady_share: float = 0.0) -> bool:
    """Returns whether two aligned clips show the same frames, apart from compression, color and timing differences.

    Every pixel in the mask `inside` must match, within a tolerance for noise and nearby motion. If the clips were
    sampled at slightly different moments, the fraction `unsteady_share` of the moving pixels may fail that test.
    """
    frames = _match_colors(frames, other, inside)
    difference = _local_difference(frames - other)

    # Clips that were sampled at other moments differ where both of them change from frame to frame.
    changes = [_change_nearby(clip) for clip in (frames, other)]
    motion = np.minimum(*changes)
    noise = _estimate_compression_noise(difference[:, inside])

    judged = np.repeat(inside[None], len(frames), axis=0)
    if len(frames) > 2:
        judged[[0, -1]] = False  # at the ends, motion is known on one side only
    differs = judged & (difference > noise + motion)
    moves = judged & (motion > NOISE_LEVELS)

    if (differs & (np.maximum(*changes) <= NOISE_LEVELS)).any():
        return False
    is_at_other_moments = difference[moves].sum() > _OTHER_MOMENTS * motion[moves].sum()
    if differs.sum() > (unsteady_share * moves.sum() if is_at_other_moments else 0):
        return False

    is_excused_by_motion = (judged & (difference > noise)).any()
    return not (is_excused_by_motion and _differ_in_objects(frames, other, inside))


def _differ_in_objects(frames: Frames, other: Frames, inside: Mask) -> bool:
    """Returns whether objects move differently in two aligned clips, after compensating for the camera's motion.

    A quarter of the sampled frames, and at least two, must differ in some region. Without this test, a moving camera
    would hide that an object takes another path in each take, because it changes every pixel.
    """
    inner = range(1, len(frames) - 1)
    judged = cv2.erode(inside.astype(np.uint8), np.ones((7, 7), np.uint8), borderValue=(0,)) > 0
    verdicts = []
    for t in inner[:: len(inner) // _STEADIED_FRAMES + 1]:
        difference = _stabilized_difference(frames[t], other[t])
        motion = np.minimum(_stabilized_change(frames, t), _stabilized_change(other, t))
        verdicts.append((difference > _estimate_compression_noise(difference[judged]) + 2 * motion)[judged].any())
    return bool(sum(verdicts) >= max(len(verdicts) / 4, 2))


def _stabilized_change(frames: Frames, t: int) -> Map:
    """Returns the largest change near each pixel from frame `t` to its neighbors, with the camera's motion removed."""
    before = _stabilized_difference(frames[t - 1], frames[t])
    after = _stabilized_difference(frames[t + 1], frames[t])
    return cv2.dilate(np.maximum(before, after), np.ones(_NEARBY, np.uint8)).astype(np.float32)


def _stabilized_difference(frame: Float32[np.ndarray, "h w 3"], target: Float32[np.ndarray, "h w 3"]) -> Map:
    """Warps a frame onto the target to remove the camera's motion, and returns the remaining local difference.

    The optical flow uses a large window, so that it follows the camera but no small object.
    """
    flow = np.zeros((*frame.shape[:2], 2), np.float32)
    options = {"pyr_scale": 0.5, "levels": 2, "iterations": 2, "poly_n": 5, "poly_sigma": 1.1, "flags": 0}
    cv2.calcOpticalFlowFarneback(target[..., 0], frame[..., 0], flow, winsize=_CAMERA_WINDOW_PX, **options)
    return _local_difference((read_along(frame, flow) - target)[None])[0]


def _estimate_compression_noise(differences: Float32[np.ndarray, "..."]) -> float:
    """Estimates the pixel difference that compression alone can explain. It rises with the median difference."""
    return NOISE_LEVELS + 2 * min(float(np.median(differences)), NOISE_LEVELS / 2)


def _align_in_time(frames: Frames, other: OtherFrames, step: float, inside: Mask) -> tuple[np.ndarray, np.ndarray]:
    """Finds the time shift with the least squared difference between two clips, with a penalty for short overlaps.

    Returns the indices of the corresponding frames in each clip. `step` is the ratio of the frame rates, other / first.
    """
    pixels, other_pixels = (clip[:, inside].reshape(len(clip), -1).astype(np.float64) for clip in (frames, other))
    pixels = pixels - pixels.mean()
    other_pixels = other_pixels - other_pixels.mean()
    errors = (pixels**2).sum(1)[:, None] + (other_pixels**2).sum(1) - 2 * pixels @ other_pixels.T

    shifted = match_frames(len(pixels), len(other_pixels), step)
    pairings = [(np.flatnonzero(matched >= 0), matched[matched >= 0]) for matched in shifted]
    longest = max(len(overlap) for overlap, _ in pairings)
    # A shorter overlap must fit much better.
    return min(
        (pairing for pairing in pairings if len(pairing[0]) > longest / 2),
        key=lambda pairing: (errors[pairing].mean() + pixels.shape[1]) * (longest / len(pairing[0])) ** 2,
    )


def _holds_motion(frames: Frames, overlap: np.ndarray) -> bool:
    """Returns whether the frames in `overlap` include at least a third of the frames in which something moves.

    A match without motion proves little, because different takes often begin or end with the same still scene.
    """
    moves = _local_difference(np.diff(frames, axis=0, append=frames[-1:])).max(axis=(1, 2)) > NOISE_LEVELS
    return bool(3 * moves[overlap[0] : overlap[-1]].sum() >= moves.sum())


def _match_colors(frames: Frames, other: Frames, inside: Mask) -> Frames:
    """Matches the mean and the contrast of each channel of `frames` to those of `other`."""
    colors, other_colors = (clip[:, inside].reshape(-1, 3).astype(np.float64) for clip in (frames, other))
    gain = (other_colors.std(0) + 1) / (colors.std(0) + 1)
    return ((frames - colors.mean(0)) * gain + other_colors.mean(0)).astype(np.float32)


def _local_difference(difference: Frames) -> Float32[np.ndarray, "T h w"]:
    """Reduces YCrCb differences to a locally averaged magnitude: that of luma, or half that of chroma if larger."""
    luma, red, blue = np.moveaxis(np.abs(difference), -1, 0)
    return np.stack([cv2.blur(frame, _REGION) for frame in np.maximum(luma, np.maximum(red, blue) / 2)])


def _change_nearby(frames: Frames) -> Float32[np.ndarray, "T h w"]:
    """Returns the largest change near each pixel between a frame and the previous or the next one."""
    steps = _local_difference(np.diff(frames, axis=0, prepend=frames[:1], append=frames[-1:]))
    return np.stack([cv2.dilate(frame, np.ones(_NEARBY, np.uint8)) for frame in np.maximum(steps[:-1], steps[1:])])


def _find_transform(
    image: UInt8[np.ndarray, "H W"], other: UInt8[np.ndarray, "H W"]
) -> Float64[np.ndarray, "2 3"] | None:
    """Estimates the affine transform, which may mirror, from `image` to `other` with SIFT and RANSAC.

    The transform applies to frames downscaled to `SIZE`. Returns None if too few features match.
    """
    sift = cv2.SIFT.create(500, contrastThreshold=0.01, enable_precise_upscale=True)
    everywhere = np.full_like(image, 255)
    targets, target_descriptors = sift.detectAndCompute(other, everywhere)

    best = None
    most_inliers = _MIN_INLIERS - 1
    for is_mirrored in (False, True):
        features, descriptors = sift.detectAndCompute(cv2.flip(image, 1) if is_mirrored else image, everywhere)
        if min(len(features), len(targets)) < _MIN_INLIERS:
            continue
        matches = cv2.BFMatcher(crossCheck=True).match(descriptors, target_descriptors)
        if len(matches) < _MIN_INLIERS:
            continue

        points = np.array([(features[match.queryIdx].pt, targets[match.trainIdx].pt) for match in matches])
        if is_mirrored:
            points[:, 0, 0] = image.shape[1] - 1 - points[:, 0, 0]
        points = (points + 0.5) / _FEATURE_SCALE - 0.5
        transform, inliers = cv2.estimateAffine2D(points[:, 0].copy(), points[:, 1].copy(), ransacReprojThreshold=0.5)
        if transform is not None and inliers.sum() > most_inliers:
            best = transform
            most_inliers = inliers.sum()
    return best
