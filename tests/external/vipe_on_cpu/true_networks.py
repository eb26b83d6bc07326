"""Stand-ins for ViPE's networks, which recognize a frame by its pixels and answer with its ground truth.

Like real networks, those for metric depth scale their answer with the focal length that they are told. GeoCalib's focal
length is `GEOCALIB_FACTOR` times the true one. Each network that is built adds its name to the file `BUILT_NETWORKS`.
"""

import functools
import math
import os
from types import SimpleNamespace

import cv2
import numpy as np
import torch
import truth

CELL_PX = 8
"""DROID-SLAM has one flow vector for each square of pixels with this side."""
MAX_FLOW_STEP_PX = 0.5
"""Where neighboring pixels differ by more, the flow has an edge, and DROID-SLAM's network has no confidence."""
MIN_TRAVEL_M = 0.01
CLASSES = {1: "person", 2: "sky"}


class Network(torch.nn.Module):
    def __init__(self, *_, **__):
        super().__init__()
        with open(os.environ["BUILT_NETWORKS"], "a") as file:
            print(type(self).__name__, file=file)

    @classmethod
    def from_pretrained(cls, *_, **__):
        return cls()


def find_frame(image):
    """Returns the ground truth of an image of the shape 3 H W, with values from 0 to 1."""
    return truth.find(255 * image.permute(1, 2, 0).float())


def predict_depth(frame, size, focal_px):
    return torch.from_numpy(frame.view("z", size)) * float(focal_px / frame.focal_px(size))


class DroidNet(Network):
    """Its features hold the frame's index, and the correlation blocks return the correction of the flow itself."""

    def __init__(self):
        super().__init__()
        self.update = SimpleNamespace(forward=self.correct_flow)

    def encode_features(self, images):
        (image,) = images
        index = truth.recognize(255 * image.permute(1, 2, 0))
        return torch.full((1, 1, *(side // CELL_PX for side in image.shape[1:])), float(index))

    def encode_context(self, images):
        nothing = torch.zeros(1, 1, *(side // CELL_PX for side in images.shape[2:]))
        return nothing, nothing

    def correct_flow(self, state, _context, correlation, _motion=None, ix=None):
        correction, confidence = correlation.split(2, -1)
        if ix is None:
            return state, correction, confidence
        damping = torch.full((len(ix.unique()), *correction.shape[2:4]), 1e-4)
        return state, correction, confidence, damping, None


@functools.cache
def match_cells(source, target, rows, columns):
    """Returns where each cell of one frame is in another (h w 2, in cells), followed by a confidence for each axis."""
    frame, target_frame = truth.list_frames()[source], truth.list_frames()[target]
    assert frame.scene is target_frame.scene, "a frame was mistaken for one of another scene"
    flow = frame.scene["flow"][frame.t, target_frame.t]
    scale, offset = frame.locate((rows * CELL_PX, columns * CELL_PX))

    cells = np.stack(np.meshgrid(np.arange(columns), np.arange(rows)), -1)
    indices = ((CELL_PX * cells - offset) / scale - 0.5).astype(np.float32)
    matches = cells + cv2.remap(flow, indices, None, cv2.INTER_LINEAR) * scale / CELL_PX

    steps_px = cv2.morphologyEx(flow, cv2.MORPH_GRADIENT, np.ones((3, 3))).max(-1)
    is_smooth = cv2.remap(np.float32(steps_px < MAX_FLOW_STEP_PX), indices, None, cv2.INTER_LINEAR) > 0.99
    return torch.from_numpy(np.dstack((matches, is_smooth, is_smooth))).float()


class CorrBlock:
    def __init__(self, source_features, target_features):
        sources, targets = (features[0, :, 0, 0, 0].int().tolist() for features in (source_features, target_features))
        self.matches = torch.stack([match_cells(*pair, *source_features.shape[3:]) for pair in zip(sources, targets)])

    def __call__(self, estimates):
        matches, confidence = self.matches[None].split(2, -1)
        return torch.cat((matches - estimates, confidence), -1)

    def __getitem__(self, edges):
        self.matches = self.matches[edges]
        return self

    def cat(self, other):
        self.matches = torch.cat((self.matches, other.matches))
        return self


class AltCorrBlock:
    def __init__(self, features):
        self.features = features[:, :, :1]

    def __call__(self, estimates, sources, targets):
        return CorrBlock(self.features[:, sources], self.features[:, targets])(estimates)


class GeoCalib(Network):
    def calibrate(self, images, **_):
        size = images.shape[2:]
        focal_px = find_frame(images[0]).focal_px(size) * float(os.environ["GEOCALIB_FACTOR"])
        vertical_fov = 2 * math.atan(size[0] / 2 / focal_px)
        return {"camera": SimpleNamespace(vfov=torch.tensor([vertical_fov]), dist=torch.zeros(1, 1))}


Pinhole = SimpleNamespace


class UniDepthV2(Network):
    def infer(self, images, camera):
        (image,) = images
        z = predict_depth(find_frame(image / 255), image.shape[1:], camera.K[0, 0, 0])[None, None]
        return {"depth": z, "confidence": torch.ones_like(z)}


class MoGeModel(Network):
    def infer(self, images, fov_x):
        (image,) = images
        frame, size = find_frame(image), image.shape[1:]
        focal_px = size[1] / 2 / math.tan(math.radians(fov_x) / 2)
        is_surface = torch.from_numpy(~frame.view("sky", size))
        return {"depth": predict_depth(frame, size, focal_px)[None], "mask": is_surface[None]}


class DepthAnything3(Network):
    def inference(self, images, extrinsics=None, intrinsics=None, process_res=None, **_):
        """Returns depth in the unit of the cameras if they travel. The default focal length is 300 pixels."""
        frames, size = [truth.find(image) for image in images], images[0].shape[:2]
        focal_px = 300 * max(size) / process_res if intrinsics is None else intrinsics[0, 0, 0]
        depth = np.stack([predict_depth(frame, size, focal_px) for frame in frames])

        true_travel = np.linalg.norm(np.std([frame.scene["positions"][frame.t] for frame in frames], axis=0))
        if true_travel > MIN_TRAVEL_M:
            travel = np.linalg.norm(np.linalg.inv(extrinsics)[:, :3, 3].std(0))
            depth = np.stack([frame.view("z", size) for frame in frames]) * float(travel / true_travel)
        return SimpleNamespace(depth=depth, sky=np.stack([frame.view("sky", size) for frame in frames]))


class VideoDepthAnything(Network):
    def infer_video_depth(self, images, **_):
        """Returns inverse depth in an arbitrary unit."""
        return np.stack([7 / truth.find(255 * image).view("z", image.shape[:2]) for image in images])


class PriorDepthAnything(Network):
    def infer_one_sample(self, image, prior, **_):
        """Returns the true depth in the unit of the sparse depth `prior`."""
        z = torch.from_numpy(truth.find(image).view("z", prior.shape))
        return z * (prior / z)[prior > 0].median()


def segment(image):
    """Returns the ID in `CLASSES` of each pixel of an image (H W 3, from 0 to 1), and 0 for the background."""
    frame, size = truth.find(255 * image), image.shape[:2]
    return torch.from_numpy(frame.view("person", size) + 2 * frame.view("sky", size)).byte()


class CachedNetwork:
    """Like the classes that it replaces, it is made for each video, and takes its network from ViPE's cache."""

    device = "cpu"

    def __init__(self, _options, model_cache):
        name = type(self).__name__
        model_cache.get(name, type(name, (Network,), {}))


class Detector(CachedNetwork):
    def run_grounding_tensor(self, image, *_):
        """Returns one box for each class. Its coordinates are the class's ID, which tells the segmenter its mask."""
        present = [number for number in segment(image).unique().tolist() if number]
        boxes = torch.tensor(present)[:, None].repeat(1, 4)
        return image.shape[:2], boxes, [CLASSES[number] for number in present]


class Segmentor(CachedNetwork):
    def segment_with_box_tensor(self, image, boxes, _):
        return segment(image) == boxes[:, :1, None]


class Tracker(CachedNetwork):
    def restart(self):
        self.instance_of_class = torch.zeros(1 + len(CLASSES), dtype=torch.uint8)

    def add_reference_frame(self, image, instances, *_):
        self.instance_of_class[segment(image).long()] = instances

    def encode_frames(self, images):
        return [None] * len(images)

    def track(self, image, **_):
        return self.instance_of_class[segment(image).long()][None, None]

    def update_memory(self, _):
        pass


get_aot = Tracker
