"""A stand-in for the parts of ViPE that need a GPU, installed as the package `vipe` in its own virtual environment.

It writes files in ViPE's formats, of a world known in closed form. A clip whose ID is the name of a failure (see
`Pipeline.run`) fails that way. Each start appends its configuration to `starts.jsonl` in the environment, and
each network that is built appends its name to `networks.txt`. `make test-external` runs the real ViPE.
"""

import ctypes
import enum
import io
import json
import os
import struct
import sys
import sysconfig
import venv
import zipfile
import zlib
from pathlib import Path
from types import SimpleNamespace

import cv2
import numpy as np

STEP_X = 0.1
FOCAL_OF_WIDTH = 1.2
"""The focal length that ViPE estimates, and for which `depth` holds. Its depth grows with the focal length."""
FOCAL_CORRECTION = 2
"""The factor by which SLAM changes the focal length that it starts from, unless the intrinsics are fixed."""
XI = 0.25
SKY = 2
PERSON = 1
CAR = 5

MODULES = {
    "torch": "cuda, tensor",
    "vipe_ext": "Network",
    "moge": "Network",
    "vipe.config": "parse_typed_config",
    "vipe.pipeline": "Pipeline as make_pipeline",
    "vipe.pipeline.processors": (
        "GeoCalibIntrinsicsProcessor, PriorDAModel, VideoDepthAnythingDepthModel, make_depth_model"
    ),
    "vipe.priors.depth": "make_depth_model",
    "vipe.priors.depth.dav3": "DepthAnything3",
    "vipe.priors.depth.dav3.model.dinov2": "Network",
    "vipe.priors.geocalib": "GeoCalib",
    "vipe.priors.track_anything": "TrackAnythingPipeline",
    "vipe.slam.networks.droid_net": "get_droid_net",
    "vipe.streams.base": "AssignAttributesProcessor, FrameAttribute, ProcessedVideoStream",
    "vipe.streams.frame_dir_stream": "FrameDirStream",
}
"""What the script imports."""
DEPTH_MODELS = {
    "default": ("unidepth-l", "adaptive_unidepth-l_svda"),
    "no_vda": ("unidepth-l", "adaptive_unidepth-l"),
    "static_vda": ("unidepth-l", "adaptive_unidepth-l_vda"),
    "lyra": ("moge", "adaptive_moge_vda"),
    "dav3": ("dav3", "mvd_dav3"),
    "wide_angle": ("unidepth-l", "null"),
}
"""Each preset's models for the depth of keyframes, and for dense depth."""


def install(folder):
    """Creates a virtual environment with a fake `vipe` package, and returns the path of its Python."""
    venv.create(folder, symlinks=True)
    site = next(folder.glob("lib/python*/site-packages"))
    (site / "fake_vipe.py").symlink_to(__file__)
    for module, names in MODULES.items():
        path = site.joinpath(*module.split("."), "__init__.py")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"from fake_vipe import {names}\n")

    (site / "vipe" / "__init__.py").touch()
    (site / "borrowed.pth").write_text(sysconfig.get_path("purelib"))  # numpy and OpenCV; its own torch comes first
    return str(folder / "bin" / "python")


def put_weights(networks):
    """Writes empty checkpoints at the paths where ViPE looks for the weights of these networks."""
    for network in networks:
        paths = [network.place]
        if not network.is_url:
            (network.place / "refs").mkdir(parents=True, exist_ok=True)
            (network.place / "refs" / "main").write_text("0" * 40)
            paths = [network.place / "snapshots" / ("0" * 40) / name for name in (network.file, *network.companions)]
        for path in paths:
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(struct.pack("<Q", 2) + b"{}" if path.suffix == ".safetensors" else b"\x80\x02}.")


def starts(python):
    path = Path(python).parents[1] / "starts.jsonl"
    return [json.loads(line) for line in path.read_text().splitlines()] if path.exists() else []


def built_networks(python):
    return (Path(python).parents[1] / "networks.txt").read_text().split()


cuda = SimpleNamespace(is_available=lambda: os.environ.get("FAKE_VIPE_GPU") != "none")
tensor = np.float32


class Network:
    def __init__(self, *_, **__):
        with Path(sys.prefix, "networks.txt").open("a") as file:
            print(type(self).__name__, file=file)

    @classmethod
    def from_pretrained(cls, *_, **__):
        return cls()

    def cuda(self):
        return self


GeoCalib = type("GeoCalib", (Network,), {})
PriorDAModel = type("PriorDAModel", (Network,), {})
VideoDepthAnythingDepthModel = type("VideoDepthAnythingDepthModel", (Network,), {})
DepthAnything3 = type("DepthAnything3", (Network,), {})
make_depth_model = type("MetricDepth", (Network,), {})


def get_droid_net(device, model_cache):
    return model_cache.get(f"slam/droid_net/{device}", type("DroidNet", (Network,), {}))


class TrackAnythingPipeline:
    def __init__(self, _phrases, model_cache):
        model_cache.get("track_anything", type("TrackAnything", (Network,), {}))


class ModelCache:
    def __init__(self):
        self._models = {}

    def get(self, key, build):
        if key not in self._models:
            self._models[key] = build()
        return self._models[key]


def parse_typed_config(_, hydra_args):
    """Imitates ViPE's config parser, by building a minimal pipeline config from Hydra's `key=value` overrides."""
    overrides = dict(argument.split("=") for argument in hydra_args)
    preset = overrides["pipeline"]
    keyframe_depth, dense_depth = DEPTH_MODELS[preset]
    dense_depth = overrides.get("pipeline.post.depth_align_model", dense_depth)
    pipeline = SimpleNamespace(
        init=SimpleNamespace(
            camera_type="mei" if preset == "wide_angle" else "pinhole",
            instance=None if preset == "static_vda" else SimpleNamespace(phrases=["person"], kf_gap_sec=2.0),
        ),
        slam=SimpleNamespace(
            keyframe_depth=keyframe_depth,
            buffer=int(overrides.get("pipeline.slam.buffer", 1024)),
            infill_chunk_size=16,
            optimize_intrinsics=True,
        ),
        post=SimpleNamespace(depth_align_model=None if dense_depth == "null" else dense_depth),
        output=SimpleNamespace(path=overrides.get("pipeline.output.path", "vipe_results")),
    )
    return SimpleNamespace(pipeline=pipeline)


FrameAttribute = enum.Enum("FrameAttribute", "INTRINSICS CAMERA_TYPE")


class CameraType(enum.Enum):
    PINHOLE = "pinhole"
    MEI = "mei"

    def intrinsics_dim(self):
        return 5 if self is CameraType.MEI else 4


class FrameDirStream:
    def __init__(self, path, seek_range=None, name=None):
        self.name = name
        self.images = sorted(path.glob("*.png"))

    def fps(self):
        return 30.0

    def __len__(self):
        return len(self.images)


class ProcessedVideoStream:
    def __init__(self, stream, processors):
        self.stream = stream
        self.processors = processors

    def cache(self, desc):
        return self.stream


class AssignAttributesProcessor:
    def __init__(self, stream_attributes):
        self.stream_attributes = stream_attributes


class GeoCalibIntrinsicsProcessor:
    def __init__(self, stream, camera_type, model_cache):
        model_cache.get(f"geocalib/{'pinhole' if camera_type is CameraType.PINHOLE else 'distorted'}", GeoCalib)
        self.stream_attributes = {
            FrameAttribute.INTRINSICS: [_estimate_intrinsics(stream, camera_type)] * len(stream),
            FrameAttribute.CAMERA_TYPE: [camera_type] * len(stream),
        }


def _estimate_intrinsics(stream, camera_type):
    _, height, width = _shape(stream)
    focal = 5.0 if stream.name == "focal" else FOCAL_OF_WIDTH * width / FOCAL_CORRECTION
    return np.float32((focal, focal, width / 2, height / 2, XI)[: camera_type.intrinsics_dim()])


class OutOfMemoryError(RuntimeError):
    pass


class Pipeline:
    """A fake ViPE pipeline that writes known cameras, depth and masks without running a network."""

    def __init__(self, config):
        """Creates the output folder, and appends the settings to `starts.jsonl` for tests to inspect."""
        self.config = config
        self.slam_cfg = config.slam
        self.camera_type = CameraType(config.init.camera_type)
        self.model_cache = ModelCache()
        self.out_path = Path(config.output.path)
        self.out_path.mkdir(exist_ok=True, parents=True)
        settings = {
            "pipeline.init.camera_type": config.init.camera_type,
            "pipeline.slam.keyframe_depth": config.slam.keyframe_depth,
            "pipeline.post.depth_align_model": config.post.depth_align_model or "null",
        } | ({} if config.init.instance else {"pipeline.init.instance": "null"})
        with Path(sys.prefix, "starts.jsonl").open("a") as file:
            print(json.dumps(settings), file=file)

    def run(self, stream):
        """Writes fake ViPE results for a video, or simulates the failure in its name, such as `oom`."""
        print("a library that prints where it should not")
        dense_depth = self.config.post.depth_align_model or ""
        Path(sys.prefix, "buffer").write_text(str(self.slam_cfg.buffer))
        if stream.name == "oom_in_thread":
            raise RuntimeError("Async stream producer failed") from OutOfMemoryError("Tried to allocate 2 GiB")
        if stream.name == "crash":
            ctypes.string_at(0)
        if stream.name == "keyframes":
            raise IndexError("index 1024")
        assert stream.name != "bare_assert"

        # As in ViPE, the last processor that sets an attribute wins, and SLAM then adjusts the intrinsics.
        attributes = {}
        for processor in self._add_init_processors(stream).processors:
            attributes |= processor.stream_attributes
        intrinsics = attributes[FrameAttribute.INTRINSICS][0]
        assert len(intrinsics) == self.camera_type.intrinsics_dim()
        if self.slam_cfg.optimize_intrinsics:
            intrinsics = np.concatenate((intrinsics[:2] * FOCAL_CORRECTION, intrinsics[2:]))

        get_droid_net("cuda", self.model_cache)
        self.model_cache.get(f"depth/{self.slam_cfg.keyframe_depth}", make_depth_model)
        _build_dense_depth_networks(dense_depth)
        if (stream.name == "oom" and dense_depth.endswith("vda")) or stream.name == "oom_always":
            raise OutOfMemoryError("CUDA out of memory")
        if stream.name == "align" and dense_depth:
            raise RuntimeError("no map points")

        self._write_cameras(stream, intrinsics, attributes[FrameAttribute.CAMERA_TYPE][0])
        self._write_maps(stream, bool(dense_depth), intrinsics[0])

    def _add_init_processors(self, stream):
        if instance := self.config.init.instance:
            TrackAnythingPipeline(instance.phrases, model_cache=self.model_cache)
            if not int(stream.fps() * instance.kf_gap_sec):  # the number of frames between two detections
                raise ZeroDivisionError("integer modulo by zero")
        return ProcessedVideoStream(stream, [GeoCalibIntrinsicsProcessor(stream, self.camera_type, self.model_cache)])

    def _write_cameras(self, stream, intrinsics, camera_type):
        """Creates ViPE's output folders, and writes synthetic poses and the intrinsics in its format."""
        for folder in ("pose", "intrinsics", "depth", "mask"):
            (self.out_path / folder).mkdir()
        frames = len(stream)
        inds = np.arange(frames)
        world_from_cam = noisy_fixed_poses(frames) if stream.name == "fixed" else poses(frames)
        np.savez(self.out_path / "pose" / f"{stream.name}.npz", data=world_from_cam, inds=inds)
        np.savez(self.out_path / "intrinsics" / f"{stream.name}.npz", data=np.tile(intrinsics, (frames, 1)), inds=inds)
        (self.out_path / "intrinsics" / f"{stream.name}_camera.txt").write_text(
            "".join(f"{i}: {camera_type.name}\n" for i in inds)
        )

    def _write_maps(self, stream, has_depth, focal):
        """Writes synthetic depth maps and masks in ViPE's format.

        Videos named `missing` or `torn` get damaged depth.
        """
        frames, height, width = _shape(stream)
        out = self.out_path
        name = stream.name
        scale = float(focal) / (FOCAL_OF_WIDTH * width)
        if has_depth:
            with zipfile.ZipFile(out / "depth" / f"{name}.zip", "w") as file:
                for i in range(frames - (name == "missing")):
                    data = exr_half(scale * depth(i, height, width), zipped=i % 2 == 0)
                    file.writestr(f"{i:05d}.exr", data[:80] if name == "torn" and i == 1 else data)
        if self.config.init.instance:
            (out / "mask" / f"{name}.txt").write_text(f"0: background\n{PERSON}: person\n{SKY}: sky\n{CAR}: car\n")
            with zipfile.ZipFile(out / "mask" / f"{name}.zip", "w") as file:
                for i in range(frames):
                    file.writestr(f"{i:05d}.png", cv2.imencode(".png", mask(height, width))[1].tobytes())


def _build_dense_depth_networks(model):
    """Like ViPE, this builds them for each video, past the cache, by the names in its module `processors`."""
    from vipe.pipeline import processors

    if model == "mvd_dav3":
        DepthAnything3.from_pretrained("depth-anything/DA3-GIANT", model_name="da3-giant")
    elif model:
        _, metric_model, *video_model = model.split("_")
        if video_model:
            processors.VideoDepthAnythingDepthModel(model=video_model[0])
        processors.make_depth_model(metric_model)
        processors.PriorDAModel()


def _shape(stream):
    return len(stream), *cv2.imread(str(stream.images[0])).shape[:2]


def poses(frames):
    """Returns poses that move along x. They start away from the origin, so that a reader has to normalize them."""
    world_from_cam = np.tile(np.eye(4, dtype=np.float32), (frames, 1, 1))
    world_from_cam[:, :3, 3] = (1.0, 2.0, 3.0)
    world_from_cam[:, 0, 3] += STEP_X * np.arange(frames)
    return world_from_cam


def noisy_fixed_poses(frames):
    """Returns the poses of a fixed camera, which in ViPE drift smoothly by a tiny amount."""
    drift = 5e-5 * np.arange(frames)
    world_from_cam = np.tile(np.eye(4, dtype=np.float32), (frames, 1, 1))
    world_from_cam[:, 0, 2] = world_from_cam[:, 0, 3] = drift
    world_from_cam[:, 2, 0] = -drift
    return world_from_cam


def depth(i, height, width):
    z = 2 + 0.01 * np.arange(height)[:, None] + 0.02 * np.arange(width)[None] + 0.1 * i
    z[0, 0] = np.inf
    z[0, 1] = 1000
    return z.astype(np.float16)


def mask(height, width):
    ids = np.zeros((height, width), np.uint8)
    ids[: height // 4] = SKY
    ids[height // 2 :, : width // 4] = PERSON
    ids[height // 2 :, -width // 4 :] = CAR
    return ids


def exr_half(z, zipped):
    """Encodes a depth map as a half-float OpenEXR file, either in ZIP chunks of 16 rows or uncompressed."""
    height, width = z.shape
    box = struct.pack("<4i", 0, 0, width - 1, height - 1)
    header = b"\x76\x2f\x31\x01" + struct.pack("<I", 2)
    for name, kind, value in (
        ("channels", "chlist", b"Z\0" + struct.pack("<iIii", 1, 0, 1, 1) + b"\0"),
        ("compression", "compression", bytes([3 if zipped else 0])),
        ("dataWindow", "box2i", box),
        ("displayWindow", "box2i", box),
        ("lineOrder", "lineOrder", b"\0"),
    ):
        header += name.encode() + b"\0" + kind.encode() + b"\0" + struct.pack("<i", len(value)) + value
    header += b"\0"

    rows = 16 if zipped else 1
    chunks = [chunk(y, z[y : y + rows].astype("<f2").tobytes(), zipped) for y in range(0, height, rows)]
    table = io.BytesIO()
    offset = len(header) + 8 * len(chunks)
    for encoded_chunk in chunks:
        table.write(struct.pack("<Q", offset))
        offset += len(encoded_chunk)
    return header + table.getvalue() + b"".join(chunks)


def chunk(y, raw, zipped):
    """Encodes the OpenEXR chunk that starts at row `y`. With `zipped`, it is compressed if that makes it smaller."""
    data = raw
    if zipped:
        split = np.frombuffer(raw[0::2] + raw[1::2], np.uint8).astype(int)
        steps = split.copy()
        steps[1:] = (split[1:] - split[:-1] + 128) % 256
        packed = zlib.compress(steps.astype(np.uint8).tobytes())
        data = packed if len(packed) < len(raw) else raw
    return struct.pack("<ii", y, len(data)) + data
