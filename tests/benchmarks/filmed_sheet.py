"""Contact sheets: a row for each clip, with frame, depth and dynamic mask at its start, middle and end."""

from collections.abc import Sequence

import cv2
import numpy as np
from PIL import Image, ImageDraw, ImageOps

from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels import visualize

CLIPS_PER_PAGE = 12
PANEL = (200, 132)
TITLE_PX = 44
GAP_PX = 12


def draw_row(clip: AnnotatedClip, truth: GroundTruth | None, title: str, color: str) -> Image.Image:
    """Draws a clip's row of a contact sheet: the image, depth and masks of its first, middle and last frame.

    The three depth maps share a color range. The ground-truth mask is outlined in green.
    """
    assert clip.depth is not None
    assert clip.motion is not None
    times = [0, clip.shape[0] // 2, clip.shape[0] - 1]
    rgb = clip.rgb[times]
    dynamic = clip.motion.dynamic[times]
    instances = np.zeros(dynamic.shape, np.int32) if clip.motion.instances is None else clip.motion.instances[times]
    depths = visualize.depth(clip.depth.z[times], clip.depth.valid[times])
    masks = np.ascontiguousarray(visualize.instances(rgb, instances, dynamic))
    true_masks = truth.for_clip(clip).dynamic if truth else {}

    group_px = 3 * PANEL[0] + GAP_PX
    image = Image.new("RGB", (len(times) * group_px - GAP_PX, TITLE_PX + PANEL[1]))
    ImageDraw.Draw(image).text((2, 5), title, color, font_size=15)
    for group, t in enumerate(times):
        if t in true_masks:
            boundary, _ = cv2.findContours(true_masks[t].astype(np.uint8), cv2.RETR_LIST, cv2.CHAIN_APPROX_NONE)
            cv2.drawContours(masks[group], boundary, -1, (0, 255, 0))
        for column, panel in enumerate((rgb[group], depths[group], masks[group])):
            image.paste(ImageOps.pad(Image.fromarray(panel), PANEL), (group * group_px + column * PANEL[0], TITLE_PX))
    return image


def join_rows(rows: Sequence[Image.Image]) -> Image.Image:
    return Image.fromarray(np.concatenate([np.asarray(image) for image in rows]))
