"""Stand-ins for the packages of 4RC, ARROW, Depth Anything 3, MapAnything, Pi3X and VGGT-Omega.

They have the real packages' interfaces, conventions and pitfalls, but read their predictions from the colors of the
frames: red is the depth, green marks a low confidence, and blue marks the sky. Their cameras are `make_poses`, with a
field of view of `FOV_X` by `FOV_Y`. They raise an error if they are called in a way that is impractical on a CPU.
For 4RC and ARROW, blue marks the points that move, along `make_path`. ARROW's sky has blue and green together.
"""

import os
import shutil
import urllib.error
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
from PIL import Image, ImageOps

FOV_X = 1.0
FOV_Y = 0.8
MODULES = (
    "arc/models/arc/arc.py",
    "arc/models/arc/utils/transform.py",
    "arrow/__init__.py",
    "arrow/sky.py",
    "arrow/tasks/pose.py",
    "depth_anything_3/api.py",
    "mapanything/models.py",
    "mapanything/utils/image.py",
    "pi3/models/pi3x.py",
    "vggt_omega/models.py",
    "vggt_omega/utils/pose_enc.py",
)


def install(folder: Path) -> None:
    """Makes the stand-ins importable from `folder` under the names of the real packages."""
    shutil.copy(__file__, folder)
    for name in MODULES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("from external_packages import *")


def make_poses(count):
    """Returns camera-to-world poses that turn and travel. None of them is the origin."""
    step = torch.tensor([[0, 0, 0.1, 0.5], [0, 0, 0, 0.1], [-0.1, 0, 0, 0.2], [0, 0, 0, 0]])
    return torch.stack([torch.matrix_exp(step * (t + 1)) for t in range(count)])


def make_path(count):
    """Returns the offsets of a moving point in the world of `make_poses`. It is faster in each frame."""
    return torch.arange(count)[:, None] ** 2 * torch.tensor([0.3, -0.2, 0.1])


def make_intrinsics(height, width):
    return np.array((width / 2 / np.tan(FOV_X / 2), height / 2 / np.tan(FOV_Y / 2), width / 2, height / 2))


def _make_matrices(count, height, width, shift=0.0):
    fx, fy, cx, cy = make_intrinsics(height, width).tolist()
    return torch.tensor([[fx, 0, cx + shift], [0, fy, cy + shift], [0, 0, 1]]).repeat(count, 1, 1)


def _to_tensor(image):
    return torch.tensor(np.array(image)).permute(2, 0, 1) / 255


class _Network(torch.nn.Module):
    """Returns depth, confidence logits and the sky for images of the shape T 3 H W."""

    def forward(self, images, patch_px=14):
        assert images.shape[2] % patch_px == images.shape[3] % patch_px == 0
        assert not self.training
        assert not torch.is_grad_enabled()
        assert not torch.is_autocast_enabled("cpu"), "float16 is slow on a CPU"
        if os.environ["WORLDREEL_DEVICE"] == "cpu":
            assert torch.backends.cuda.flash_sdp_enabled(), "the other CPU kernel stores the whole attention matrix"
            assert os.environ["CUDA_VISIBLE_DEVICES"] == "", "no GPU was reserved"
        red, green, blue = images.unbind(1)
        return 255 * red, torch.where(green > 0.5, -20.0, 1.0), blue > 0.5


class _Model(torch.nn.Module):
    def __init__(self, name=""):
        """With the name `large`, the model has as many parameters as a published one. They take no memory."""
        super().__init__()
        self.name = name
        if name == "large":
            self.weights = torch.nn.Parameter(torch.zeros(()).expand(1_500_000_000))
        self.model = _Network()


class _HubModel(_Model):
    @classmethod
    def from_pretrained(cls, name):
        return cls(name).eval()


class DepthAnything3(_HubModel):
    def inference(self, image, use_ray_pose=False, ref_view_strategy="saddle_balanced"):
        assert ref_view_strategy == "middle"
        assert not use_ray_pose, "the fit to the rays moves the principal point the wrong way"
        frames = [Image.open(path) for path in image]
        size = [round(36 * side / max(frames[0].size)) * 14 for side in frames[0].size]
        with torch.no_grad(), torch.autocast("cpu", torch.float16):
            z, logits, sky = self.model(torch.stack([_to_tensor(frame.resize(size)) for frame in frames]))
        z = z * (1 + 1e-3 * torch.rand_like(z))  # the package fits its scale to random samples

        result = SimpleNamespace(depth=z.numpy(), conf=None, sky=None, extrinsics=None, intrinsics=None, is_metric={})
        if "MONO" in self.name:
            result.depth[sky] = 200
            result.sky = sky.numpy()
            result.sky[..., :28] = False  # the mask has a stricter threshold than the overwritten depth
            return result
        result.conf = 1 + logits.exp().numpy()
        result.extrinsics = make_poses(len(z)).inverse()[:, :3].numpy()
        result.intrinsics = _make_matrices(*z.shape).numpy()
        if "NESTED" in self.name:
            result.depth[sky] = 200
            result.conf[sky] = 1
            result.is_metric = 1
        return result


def preprocess_inputs(input_views, resize_mode="fixed_mapping", size=None):
    """Crops MapAnything's views to the shape of the grid."""
    size = size if resize_mode == "fixed_size" else (518, 336)
    return [view | {"img": _to_tensor(ImageOps.fit(Image.fromarray(view["img"]), size))} for view in input_views]


class MapAnything(_HubModel):
    def infer(self, views, minibatch_size=None, use_amp=True, amp_dtype="bf16", apply_mask=True, mask_edges=True):
        assert minibatch_size is not None, "the default fills the GPU"
        with torch.no_grad(), torch.autocast("cpu", torch.float16, enabled=use_amp):
            z, logits, sky = self.model(torch.stack([view["img"] for view in views]))
        outputs = {
            "depth_z": (z * ~sky)[..., None],
            "conf": 1 + logits.exp(),
            "non_ambiguous_mask": ~sky,
            "camera_poses": make_poses(len(z)),
            "intrinsics": _make_matrices(*z.shape, shift=-0.5),
        }
        if "intrinsics" in views[0]:
            outputs["intrinsics"] = torch.stack([torch.from_numpy(view["intrinsics"]) for view in views])
        return [{name: tensor[t : t + 1] for name, tensor in outputs.items()} for t in range(len(z))]


class Pi3X(_HubModel):
    use_multimodal = True

    def decode(self, images):
        assert not self.use_multimodal, "Pi3X would build a mask over all pairs of tokens, which only poses need"
        return self.model(images)

    def forward(self, imgs, intrinsics=None):
        assert self.use_multimodal, "Pi3X would ignore a calibration"
        assert hasattr(torch.nn.attention.sdpa_kernel, "__wrapped__"), "Pi3X loads torch._dynamo, which reads this"
        with torch.nn.attention.sdpa_kernel([torch.nn.attention.SDPBackend.MATH]):
            z, logits, _ = self.decode(imgs[0])
        matrices = _make_matrices(*z.shape) if intrinsics is None else intrinsics[0]
        rows, columns = torch.meshgrid(torch.arange(z.shape[1]), torch.arange(z.shape[2]), indexing="ij")
        pixels = torch.stack((columns + 0.5, rows + 0.5, torch.ones_like(z[0])), -1)
        rays = torch.einsum("tij,hwj->thwi", matrices.inverse(), pixels)
        rays[..., :2] *= logits[..., None] > 0  # the rays of doubtful pixels are wrong
        return {
            "local_points": (rays * z[..., None])[None],
            "conf": logits[None, ..., None],
            "camera_poses": make_poses(len(z))[None],
            "metric": torch.tensor([3.0]),  # it is already applied
        }


class VGGTOmega(_Model):
    def __init__(self):
        super().__init__()
        self.gain = torch.nn.Parameter(torch.zeros(()))

    def forward(self, images):
        z, logits, _ = self.model(images, patch_px=16)
        return {
            "depth": self.gain * z[None, ..., None],
            "depth_conf": 1 + logits.exp()[None],
            "pose_enc": torch.zeros(1, len(z), 9),
        }


def encoding_to_camera(pose_encoding, image_size_hw):
    count = pose_encoding.shape[1]
    return make_poses(count).inverse()[None, :, :3], _make_matrices(count, *image_size_hw)[None]


class Arc(_HubModel):
    """4RC. Its tokens are pixels. Their channels are the network's three maps and the index of the frame."""

    def backbone(self, x, ref_view_strategy="saddle_balanced"):
        assert ref_view_strategy == "first", "the first camera must be the world"
        maps = torch.stack(self.model(x[0]), -1).flatten(1, 2)
        times = torch.arange(len(maps))[:, None, None].expand(-1, maps.shape[1], 1)
        global_tokens = torch.cat((maps, times), -1)[None]
        patches = torch.cat((torch.full_like(global_tokens, torch.nan), global_tokens), -1)
        return [(patches, -patches[:, :, 0], patches[:, :, 0])] * 4, []

    def head(self, feats, H, W, patch_start_idx):
        z, logits = feats[0][0][:, :, patch_start_idx:, 4:6].unflatten(2, (H, W)).unbind(-1)
        return {"depth": z, "depth_conf": 1 + logits.exp()}

    def cam_dec(self, feat):
        return -feat[..., -1]

    def motion_decoder(self, tokens, images, patch_start_idx, track_query_idx=0):
        assert tokens.shape[1] <= 3, "each further frame costs a pass of the decoder"
        times = tokens[0, :, 1, 3].long()
        path = make_path(times.max() + 1)
        moves = tokens[0, track_query_idx, patch_start_idx:, 2:3]
        offsets = moves * (path[times] - path[times[track_query_idx]])[:, None]
        offsets += 0.25  # even the source frame's own offsets are predicted, and can correct its pointmap
        return torch.cat((offsets[:, :1], offsets), 1)[None]

    def track_head(self, aggregated_tokens_list, images, patch_start_idx):
        assert len(aggregated_tokens_list) == 4
        assert images.shape[1] == aggregated_tokens_list[0].shape[1]
        offsets = aggregated_tokens_list[0][:, :, patch_start_idx:].unflatten(2, images.shape[-2:])
        return offsets, torch.ones_like(offsets[..., 0])


def pose_encoding_to_extri_intri(pose_encoding, image_size_hw):
    """Despite its name, 4RC's function returns camera-to-world poses."""
    count = pose_encoding.shape[1]
    return make_poses(count)[None, pose_encoding[0].long(), :3], _make_matrices(count, *image_size_hw)[None]


def segment_sky(images):
    """ARROW downloads the weights of this network when it is first called."""
    if os.environ.get("SKY_WEIGHTS_ARE_OUT_OF_REACH"):
        raise urllib.error.URLError("no route")
    return (images[:, :, 1:] > 0.5).all(2)


def Queries(xy, source_frame, target_frame, reference_frame):
    xy = xy.reshape(1, -1, 2)
    frames = [torch.as_tensor(t).expand(xy.shape[1]) for t in (source_frame, target_frame, reference_frame)]
    return SimpleNamespace(xy=xy, frames=frames, num_queries=xy.shape[1])


class ARROW(_HubModel):
    operations = 0.0
    """What the real decoder would have computed for the last clip."""

    def encode(self, images):
        _, count, _, height, width = images.shape
        ARROW.operations = 0.0
        maps = torch.stack(self.model(images[0]), -1)
        return SimpleNamespace(maps=maps, images=images, image_size=(height, width), num_frames=count)

    def decode(self, encoded, queries, decode_chunk_size=100_000):
        assert min(decode_chunk_size, queries.xy.shape[1]) <= 20_000, "larger chunks take several GB"
        assert not torch.is_grad_enabled()
        ARROW.operations += _count_arrow_decoder(encoded, queries.num_queries, decode_chunk_size)
        source, target, reference = queries.frames
        x, y = queries.xy[0].T  # the center of the first pixel is at 0
        neighbors = [encoded.maps[source, v.long(), u.long()] for v in (y, y.ceil()) for u in (x, x.ceil())]
        z, logits, moves = torch.stack(neighbors).mean(0).T

        fx, fy, cx, cy = make_intrinsics(*encoded.image_size).tolist()
        in_source = torch.stack(((x + 0.5 - cx) / fx * z, (y + 0.5 - cy) / fy * z, z, torch.ones_like(z)), -1)
        poses = make_poses(encoded.num_frames)
        path = make_path(encoded.num_frames)
        in_world = poses[source] @ in_source[..., None]
        in_world[:, :3, 0] += moves[:, None] * (path[target] - path[source])
        points = (poses.inverse()[reference] @ in_world)[:, :3, 0]
        points[z == 0] = -1  # black pixels lie behind the camera
        return SimpleNamespace(points=points[None], point_confidence=1 + logits.exp()[None])


def _count_arrow_decoder(encoded, num_queries, chunk_size):
    """Counts the floating-point operations of a call. The decoder projects all tokens again for each chunk."""
    tokens = encoded.images[0, :, 0].numel() / 14**2
    embedding_and_heads = 2 * 1280 * (243 + 9216 + 4 * 1280 + 6 * 640)
    per_query = embedding_and_heads + 8 * (4 * 1280 * tokens + 20 * 1280**2)
    per_chunk = 8 * 4 * 1280**2 * tokens
    return 2 * 3072 * 1280 * tokens + -(-num_queries // chunk_size) * per_chunk + num_queries * per_query


def pose_queries(images, *, grid_size=64):
    """Asks for the last pixel of each frame, in the middle frame's camera, but at the cost of ARROW's two grids."""
    _, count, _, height, width = images.shape
    frames = torch.arange(count)
    queries = Queries(torch.tensor([width - 1.0, height - 1.0]).repeat(count, 1), frames, frames, count // 2)
    queries.num_queries = 2 * count * grid_size**2
    return queries


def estimate_poses(predictions, xy, *, num_frames):
    """Returns the cameras relative to the middle frame. The fit fails for a frame whose last pixel is black."""
    width, height = (xy[0, 0] + 1).tolist()
    valid = (predictions.points != -1).any(-1)
    poses = make_poses(num_frames)
    relative_poses = poses[num_frames // 2].inverse() @ poses
    return SimpleNamespace(
        camera_to_reference=torch.where(valid[..., None, None], relative_poses, torch.eye(4)),
        valid=valid,
        intrinsics=_make_matrices(num_frames, height, width, shift=-0.5)[None],
    )
