"""Finds the cuts and the gradual transitions between shots, frame by frame."""

import statistics
from collections import deque

import numpy as np
from jaxtyping import Float32, UInt8

from ...shared.video import Thumbnail, scene_changes, transitions
from ...shared.video.frame_folder import JITTER
from .frame_ranges import MAX_DROP_SECONDS
from .options import Cut

_NEIGHBORS = 2
"""The number of changes on each side that a change is compared with, as in PySceneDetect's adaptive detector."""
_SMALL = (64, 36)
_CONTRAST_PER_CONTENT = 0.04
"""Converts `min_content` to the luma threshold of a faint cut.

By default, the threshold is 0.6 of the change that shuffling the pixels would cause.
"""
_USUAL_CONTENT_THRESHOLD = 27.0
_NOISE = 2.0
"""Mean change of luma that the keyframes of an encoder can cause."""
_COARSE = (32, 18)
_MIN_JUMP = 0.04
"""The least mean amount by which the changes at a cut exceed the noise, as a share of the noise."""
_MAX_REPEAT_CHANGE = 0.2
"""The largest mean change of color between a coarse frame and its repeat."""
_MAX_STALL_FRAMES = 10
"""The number of repeated frames that can stand in for dropped ones. It is `MAX_DROP_SECONDS` at 30 fps."""
_STALL_RATIO = 5
"""Motion stalls if its change per frame falls by this factor. It must also exceed `_MAX_REPEAT_CHANGE` by as much."""
_MAX_SPEEDUP = 2
"""By how much motion can speed up during a stall. In real videos, it rarely exceeds 1.5."""


class ShotDetector:
    """Divides a stream of frames, counted from 0, into shots and the gradual transitions between them."""

    def __init__(self, cut: Cut, fps: float) -> None:
        """Creates the detector of hard cuts and, unless it is turned off, that of gradual transitions."""
        self._cut_detector = CutDetector(cut)
        self._transitions = TransitionDetector(fps) if cut.applies("transitions") else None
        self._cuts: set[int] = set()
        self._last_start = 0
        self._bridges_drops = cut.bridges_drops
        self._previous: Thumbnail | None = None
        self._recent_steps = deque([1 / fps], maxlen=2 * _NEIGHBORS + 1)
        self.num_decided = 0
        """The number of frames of which it is known whether they belong to a transition."""

    def add(self, thumbnail: Thumbnail) -> list[int]:
        """Processes the next frame, and returns the first frame of each newly detected shot or gradual transition.

        Detection needs some later frames, so the returned indices lag behind this frame.
        """
        cuts = self._cut_detector.add(thumbnail.bgr, follows_drop=self._follows_drop(thumbnail))
        if self._transitions is None:
            self.num_decided += 1
            return cuts
        self._cuts.update(cuts)
        self._transitions.add(thumbnail.luma)
        return self._collect_boundaries(self._transitions.inside)

    def finish(self) -> list[int]:
        """Returns the first frames of the remaining shots and transitions, after the last frame was added."""
        cuts = self._cut_detector.finish()
        if self._transitions is None:
            return cuts
        self._cuts.update(cuts)
        self._transitions.finish()
        return self._collect_boundaries(self._transitions.inside)

    def is_transition(self, index: int) -> bool:
        return self._transitions is not None and self._transitions.inside[index]

    def _follows_drop(self, thumbnail: Thumbnail) -> bool:
        """Records the time of the next frame, and returns whether the recorder has dropped frames right before it."""
        previous, self._previous = self._previous, thumbnail
        if previous is None or not self._bridges_drops:
            return False
        step = thumbnail.seconds - previous.seconds
        self._recent_steps.append(step)
        return JITTER * statistics.median_low(self._recent_steps) < step <= MAX_DROP_SECONDS

    def _collect_boundaries(self, in_transition: list[bool]) -> list[int]:
        """Returns the new shot boundaries in order: hard cuts, and the starts and ends of fades, dissolves and wipes.

        `in_transition` says for each frame analyzed so far whether it is part of such a transition. Cuts inside a
        transition are dropped, and cuts in later frames wait for a later call.
        """
        edges = {
            t for t in range(max(self.num_decided, 1), len(in_transition)) if in_transition[t] != in_transition[t - 1]
        }
        self.num_decided = len(in_transition)
        cuts = {t for t in self._cuts if t < len(in_transition)}
        self._cuts -= cuts

        # With a large `min_shot_frames`, a cut can be reported after a later transition.
        starts = sorted(edges | {t for t in cuts if t > self._last_start and not in_transition[t]})
        self._last_start = max(starts, default=self._last_start)
        return starts


class TransitionDetector:
    """Detects fades, dissolves and wipes in a stream of frames, using overlapping blocks to limit memory."""

    def __init__(self, fps: float) -> None:
        self._fps = fps
        self._context = transitions.window_frames(fps)
        """The number of frames before and after a frame that are needed to decide it."""
        self._recent: deque[transitions.Frame] = deque(maxlen=4 * self._context)
        self._num_waiting = 0
        self.inside: list[bool] = []
        """For each frame that is decided, whether it belongs to a transition."""

    def add(self, luma: UInt8[np.ndarray, "H W"]) -> None:
        self._recent.append(transitions.shrink(luma))
        self._num_waiting += 1
        if self._num_waiting + self._context == self._recent.maxlen:
            self._decide(self._num_waiting - self._context)

    def finish(self) -> None:
        """Classifies the frames that were still waiting for later frames. Call it after the last frame."""
        self._decide(self._num_waiting)

    def _decide(self, count: int) -> None:
        waiting = transitions.find(self._recent, self._fps)[-self._num_waiting :]
        self.inside += waiting[:count].tolist()
        self._num_waiting -= count


class _KeyframeFilter:
    """Rejects false cuts that PySceneDetect's adaptive detector reports at the keyframes of a compressed video.

    That detector compares hues, and the hue of a gray or dark pixel changes at random with each keyframe.
    """

    def __init__(self, cut: Cut) -> None:
        self._cut = cut
        self._recent_frames: deque[np.ndarray] = deque(maxlen=2 * _NEIGHBORS + 2)
        self._earliest_cut = 0

    def add(self, bgr: UInt8[np.ndarray, "H W 3"], cuts: list[int]) -> list[int]:
        """Takes the next frame and the shot cut that PySceneDetect reported with it, if any, and filters that cut.

        The cut is dropped if it follows the previous one too soon, or is only compression noise.
        """
        self._recent_frames.append(bgr)
        if not cuts or cuts[0] < self._earliest_cut or not self._has_visible_jump():
            return []
        self._earliest_cut = cuts[0] + self._cut.min_shot_frames
        return cuts

    def _has_visible_jump(self) -> bool:
        """Checks whether a detected cut stands out from the changes around it, ignoring compression noise."""
        import cv2

        small_frames = [cv2.resize(bgr, _COARSE, interpolation=cv2.INTER_AREA) for bgr in self._recent_frames]
        frames = np.array(small_frames, np.float32)
        contrast = float(frames.std((1, 2)).mean())
        noise = min(self._cut.min_content, contrast / 2)  # in dim footage, a real cut is faint too
        differences = np.abs(np.diff(frames, axis=0))
        changes = (differences - noise).clip(min=0).mean((1, 2, 3))

        cut_step = -1 - _NEIGHBORS  # the detector reports a cut once it has seen the steps after it

        # Beside repeated frames, ordinary motion would stand out too.
        is_compared = differences.mean((1, 2, 3)) > _MAX_REPEAT_CHANGE
        is_compared[cut_step] = False
        change_around = changes[is_compared].mean() if is_compared.any() else 0.0
        return bool(changes[cut_step] > min(self._cut.threshold, 2) * change_around + _MIN_JUMP * noise)


class _StallDetector:
    """Finds dropped frames that a conversion to a constant frame rate has replaced with copies of the frame before."""

    def __init__(self) -> None:
        self._previous: np.ndarray | None = None
        self._changes: deque[float] = deque(maxlen=_MAX_STALL_FRAMES + 2)

    def add(self, bgr: UInt8[np.ndarray, "H W 3"]) -> bool:
        """Processes the next frame, and returns whether it resumes a motion that stopped abruptly right before it."""
        import cv2

        changes = list(self._changes)
        coarse = cv2.resize(bgr, _COARSE, interpolation=cv2.INTER_AREA)
        if self._previous is not None:
            self._changes.append(float(cv2.absdiff(coarse, self._previous).mean()))
        self._previous = coarse

        # Motion lasts for at least two frames. A single change may be a keyframe or a cut.
        for start in range(2, len(changes)):
            motion = changes[start - 2 : start]
            repeats = changes[start:]
            has_stalled = min(motion) > _STALL_RATIO * max(_MAX_REPEAT_CHANGE, *repeats)
            largest_jump = _MAX_SPEEDUP * max(motion) * (len(repeats) + 1)
            if has_stalled and self._changes[-1] <= largest_jump:
                return True
        return False


class CutDetector:
    """Detects hard cuts with PySceneDetect, and supplements it with tests for the cuts that it misses.

    PySceneDetect measures hue, saturation and brightness in absolute levels, so it misses cuts in gray, dim or foggy
    footage. A faint cut is a change of luma that is large for the contrast of its frames. `scene_changes` finds the
    cuts at the ends of a video and beside other cuts.
    """

    def __init__(self, cut: Cut) -> None:
        """Creates PySceneDetect's adaptive or content detector, as the options `cut` say."""
        from scenedetect import FrameTimecode
        from scenedetect.detectors import AdaptiveDetector, ContentDetector

        self._keyframe_filter = _KeyframeFilter(cut) if cut.detector == "adaptive" and cut.applies("confirm") else None
        if cut.detector == "adaptive":
            # The filter enforces the minimum length itself, so that a rejected cut cannot hide a true one after it.
            min_length = 1 if self._keyframe_filter else cut.min_shot_frames
            self._detector = AdaptiveDetector(cut.threshold, min_scene_len=min_length, min_content_val=cut.min_content)
        else:
            self._detector = ContentDetector(cut.threshold, min_scene_len=cut.min_shot_frames)
        self._clock = FrameTimecode(0, 25.0)  # PySceneDetect needs a frame rate; a fixed one makes it count frames
        self._cut = cut
        self._count = 0
        self._last_cut = 0
        self._scene_changes = _build_scene_change_detector(cut)
        self._last_reported = 0
        self._stalls = _StallDetector()
        self._previous_gray: np.ndarray | None = None
        self._recent_drops: deque[tuple[int, np.ndarray, np.ndarray]] = deque(maxlen=_NEIGHBORS + 1)
        """The index of each recent frame that follows dropped ones, and the images on both sides of the drop."""
        self._luma: Float32[np.ndarray, "h w"] | None = None
        self._changes: deque[tuple[float, float]] = deque(maxlen=2 * _NEIGHBORS + 1)
        """For each recent frame, its change of luma and the least change that can be a cut there."""

    def add(self, bgr: UInt8[np.ndarray, "H W 3"], *, follows_drop: bool = False) -> list[int]:
        """Processes the next frame, and returns the indices of the frames at which newly detected cuts start a shot.

        `follows_drop` says that frames are missing before this one, so that ordinary motion can look like a cut.
        """
        import cv2

        gray = cv2.cvtColor(bgr, cv2.COLOR_BGR2GRAY)
        index = self._count
        min_length = self._cut.min_shot_frames
        follows_stall = self._cut.bridges_drops and self._stalls.add(bgr)
        if (follows_drop or follows_stall) and self._previous_gray is not None:
            self._recent_drops.append((index, self._previous_gray, gray))
        self._previous_gray = gray

        # The detectors find no cut right after their first frame, so they get frame 0 several times.
        cuts = []
        for step in range(0 if index == 0 else min_length, min_length + 1):
            timecodes = self._detector.process_frame(self._clock + (step + index), bgr)
            cuts += [time.frame_num - min_length for time in timecodes if time.frame_num > min_length]
        self._count += 1

        cuts = self._without_drops(cuts)
        if self._keyframe_filter:
            cuts = self._keyframe_filter.add(bgr, cuts)
        if self._cut.detector == "adaptive":
            self._record_luma_change(gray)
            if not cuts and index - _NEIGHBORS - self._last_cut >= min_length and self._is_faint_cut():
                cuts = self._without_drops([index - _NEIGHBORS])
        self._last_cut = max([self._last_cut, *cuts])
        return self._without_reported(cuts + self._scene_changes.add(gray))

    def finish(self) -> list[int]:
        """Returns the cuts among the last frames, after all frames were added."""
        return self._without_reported(self._scene_changes.finish())

    def _without_reported(self, cuts: list[int]) -> list[int]:
        """Returns the new cuts in order. Two detectors may find the same one, with different delays."""
        new_cuts = sorted({index for index in cuts if index > self._last_reported})
        self._last_reported = max(new_cuts, default=self._last_reported)
        return new_cuts

    def _without_drops(self, cuts: list[int]) -> list[int]:
        """Removes the cuts at which the same scene only jumps, because frames were dropped."""
        frames_at = {index: frames for index, *frames in self._recent_drops}
        return [t for t in cuts if t not in frames_at or not scene_changes.show_same_scene(*frames_at[t])]

    def _record_luma_change(self, gray: UInt8[np.ndarray, "H W"]) -> None:
        """Records the luma change since the previous frame, and the threshold for a cut at these frames' contrast."""
        import cv2

        luma = cv2.resize(gray, _SMALL, interpolation=cv2.INTER_AREA).astype(np.float32)
        luma -= luma.mean()  # a change of exposure is no cut

        previous = self._luma
        self._luma = luma
        if previous is not None:
            shuffled = np.sqrt(2 / np.pi * (previous.var() + luma.var()))  # exact if luma is normally distributed
            threshold = max(_CONTRAST_PER_CONTENT * self._cut.min_content * float(shuffled), _NOISE)
            self._changes.append((float(np.abs(luma - previous).mean()), threshold))

    def _is_faint_cut(self) -> bool:
        """Returns whether there is a low-contrast shot cut at the middle one of the buffered frames.

        That frame's change must reach both its own threshold and a multiple of the mean change of its neighbors.
        """
        if len(self._changes) <= 2 * _NEIGHBORS:
            return False
        change, threshold = self._changes[_NEIGHBORS]
        neighbor_mean = (sum(other for other, _ in self._changes) - change) / (2 * _NEIGHBORS)
        return change >= max(threshold, self._cut.threshold * neighbor_mean)


def _build_scene_change_detector(cut: Cut) -> scene_changes.SceneChangeDetector:
    """Scales that detector's thresholds as the user has scaled those of PySceneDetect."""
    if cut.detector == "content":
        ratio_factor, change_factor = 1.0, cut.threshold / _USUAL_CONTENT_THRESHOLD
    else:
        default = Cut()
        ratio_factor, change_factor = cut.threshold / default.threshold, cut.min_content / default.min_content
    return scene_changes.SceneChangeDetector(
        ratio_factor * scene_changes.MIN_RATIO, change_factor * scene_changes.MIN_CHANGE
    )
