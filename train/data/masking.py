"""Removes from a clip what must not be trained on: labels that `curate` does not trust, and pixels that do not show the scene.

A label is removed before anything is derived from it, so it cannot reach a loss, a latent or the unit of length. From there on, the
clip is like one that never had the label.
"""

from collections.abc import Collection
from dataclasses import replace

import numpy as np
from jaxtyping import Bool

from ...shared.clip import KEY_STRIDE, AnnotatedClip, Flow, Motion

GRAY = 128
"""The color that replaces an overlay: the middle of the VAE's range."""


def without_labels(clip: AnnotatedClip, untrusted: Collection[str]) -> AnnotatedClip:
    """The clip without these labels, which have the names of the selection's column `trusted`."""
    if "flow" in untrusted:
        clip = clip.with_(flow=None, key_flow=None)
    if "cameras" in untrusted:
        clip = clip.with_(cameras=None)
    if "depth" in untrusted:
        clip = clip.with_(depth=None, points=None)
    if (motion := clip.motion) is None:
        return clip
    if "dynamic" in untrusted:  # scene flow goes with the mask, because it is 0 wherever the mask is static
        if clip.depth is not None and motion.sky is not None:  # the sky is stored with the mask, but belongs to depth
            clip = clip.with_(depth=replace(clip.depth, valid=clip.depth.valid & ~motion.sky))
        return clip.with_(motion=None)
    if "scene_flow" in untrusted:
        masks = {"instances": motion.instances, "sky": motion.sky, "unknown": motion.unknown}
        return clip.with_(motion=Motion.of_masks(motion.dynamic, motion.source, **masks))
    return clip


def without_overlay(clip: AnnotatedClip) -> AnnotatedClip:
    """The clip with gray pixels in place of its overlay. They have no depth, no flow and no scene flow, and are not dynamic."""
    if (overlay := clip.overlay) is None:
        return clip
    return clip.with_(
        rgb=np.where(overlay[..., None], np.uint8(GRAY), clip.rgb),
        depth=clip.depth and replace(clip.depth, z=clip.depth.z * ~overlay, valid=clip.depth.valid & ~overlay),
        flow=clip.flow and _flow_outside(clip.flow, overlay),
        key_flow=clip.key_flow and _flow_outside(clip.key_flow, overlay[::KEY_STRIDE]),
        motion=clip.motion and _motion_outside(clip.motion, overlay),
    )


def _flow_outside(flow: Flow, overlay: Bool[np.ndarray, "T H W"]) -> Flow:
    scene = ~overlay[..., None]
    return replace(flow, forward=flow.forward * scene[:-1], backward=flow.backward * scene[1:])


def _motion_outside(motion: Motion, overlay: Bool[np.ndarray, "T H W"]) -> Motion:
    key_valid = motion.key_scene_flow_valid
    return replace(
        motion,
        dynamic=motion.dynamic & ~overlay,
        instances=None if motion.instances is None else motion.instances * ~overlay,
        scene_flow_valid=motion.scene_flow_valid & ~overlay[:-1],
        key_scene_flow_valid=None if key_valid is None else key_valid & ~overlay[::KEY_STRIDE][:-1],
    )
