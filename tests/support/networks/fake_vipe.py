"""A stand-in for the parts of ViPE that need a GPU, installed as the package `vipe` in its own virtual environment.

It writes files in ViPE's formats, of a world known in closed form. A clip whose ID is the name of a failure (see
`Pipeline.run`) fails that way. Each start appends its configuration to `starts.jsonl` in the environment.
"""

import ctypes
import io
import json
import os
import struct
import subprocess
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
XI = 0.25
SKY = 2
PERSON = 1
CAR = 5

MODULES = {
    "torch": "cuda",
    "vipe_ext": "network",
    "moge": "network",
    "vipe.priors.depth.dav3.model.dinov2": "network",
    "vipe.pipeline": "make_pipeline",
    "vipe.priors.depth": "network as make_depth_model",
    "vipe.priors.geocalib": "network as GeoCalib",
    "vipe.priors.track_anything": "network as TrackAnythingPipeline",
    "vipe.slam.networks.droid_net": "network as get_droid_net",
    "vipe.streams.base": "ProcessedVideoStream",
    "vipe.streams.frame_dir_stream": "FrameDirStream",
}
"""What the script imports, apart from ViPE's configuration."""


def install(folder, real_python=None):
    """Creates a virtual environment with a fake `vipe` package, and returns the path of its Python.

    If `real_python` is given, ViPE's real configuration code and presets are linked from that environment.
    """
    venv.create(folder, symlinks=True)
    site = next(folder.glob("lib/python*/site-packages"))
    (site / "fake_vipe.py").symlink_to(__file__)
    for module, names in (MODULES | ({} if real_python else {"vipe.config": "parse_typed_config"})).items():
        path = site.joinpath(*module.split("."), "__init__.py")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"from fake_vipe import {names}\n")

    if real_python:
        modules = ("vipe", "hydra", "omegaconf", "antlr4")
        ask = (
            "import vipe; print(vipe.get_config_path(), "
            f"*(__import__(name).__path__[0] for name in {modules}), sep='\\n')"
        )
        presets, package, *libraries = map(
            Path, subprocess.check_output([real_python, "-c", ask], text=True).splitlines()
        )
        for name in ("__init__.py", "_paths.py", "config"):
            (site / "vipe" / name).symlink_to(package / name)
        (site / "vipe" / "_configs").symlink_to(presets)
        for library in libraries:
            (site / library.name).symlink_to(library)
    else:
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


cuda = SimpleNamespace(is_available=lambda: os.environ.get("FAKE_VIPE_GPU") != "none")


def network(*_, **__):
    return SimpleNamespace(cuda=lambda: None)


def parse_typed_config(_, hydra_args):
    """Imitates ViPE's config parser, by building a minimal pipeline config from Hydra's `key=value` overrides."""
    overrides = dict(argument.split("=") for argument in hydra_args)
    preset = overrides["pipeline"]
    dense_depth = {"no_vda": "adaptive_unidepth-l", "wide_angle": "null"}.get(preset, "adaptive_unidepth-l_svda")
    dense_depth = overrides.get("pipeline.post.depth_align_model", dense_depth)
    pipeline = SimpleNamespace(
        init=SimpleNamespace(
            camera_type="mei" if preset == "wide_angle" else "pinhole", instance=SimpleNamespace(phrases=["person"])
        ),
        slam=SimpleNamespace(
            keyframe_depth="unidepth-l", buffer=int(overrides.get("pipeline.slam.buffer", 1024)), infill_chunk_size=16
        ),
        post=SimpleNamespace(depth_align_model=None if dense_depth == "null" else dense_depth),
        output=SimpleNamespace(path=overrides.get("pipeline.output.path", "vipe_results")),
    )
    return SimpleNamespace(pipeline=pipeline)


class FrameDirStream:
    def __init__(self, path, name):
        self.path = path
        self.name = name


class ProcessedVideoStream:
    def __init__(self, stream, _):
        self.cache = lambda desc: stream


class OutOfMemoryError(RuntimeError):
    pass


class Pipeline:
    """A fake ViPE pipeline that writes known cameras, depth and masks without running a network."""

    def __init__(self, config):
        """Creates the output folder, and appends the settings to `starts.jsonl` for tests to inspect."""
        self.config = config
        self.slam_cfg = config.to_dictconfig().slam if hasattr(config, "to_dictconfig") else config.slam
        self.model_cache = SimpleNamespace(get=lambda _, build: build())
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

        self._write_cameras(stream)
        if (stream.name == "oom" and dense_depth.endswith("vda")) or stream.name == "oom_always":
            raise OutOfMemoryError("CUDA out of memory")
        if stream.name == "align" and dense_depth:
            raise RuntimeError("no map points")
        self._write_maps(stream, bool(dense_depth))

    def _write_cameras(self, stream):
        """Creates ViPE's output folders, and writes synthetic poses and intrinsics in its format."""
        frames, height, width = _shape(stream)
        for folder in ("pose", "intrinsics", "depth", "mask"):
            (self.out_path / folder).mkdir()
        inds = np.arange(frames)
        model = self.config.init.camera_type.upper()
        focal = 5.0 if stream.name == "focal" else FOCAL_OF_WIDTH * width
        intrinsics = np.tile((focal, focal, width / 2, height / 2, XI)[: 5 if model == "MEI" else 4], (frames, 1))
        np.savez(self.out_path / "pose" / f"{stream.name}.npz", data=poses(frames), inds=inds)
        np.savez(self.out_path / "intrinsics" / f"{stream.name}.npz", data=intrinsics.astype(np.float32), inds=inds)
        (self.out_path / "intrinsics" / f"{stream.name}_camera.txt").write_text(
            "".join(f"{i}: {model}\n" for i in inds)
        )

    def _write_maps(self, stream, has_depth):
        """Writes synthetic depth maps and masks in ViPE's format.

        Videos named `missing` or `torn` get damaged depth.
        """
        frames, height, width = _shape(stream)
        out = self.out_path
        name = stream.name
        if has_depth:
            with zipfile.ZipFile(out / "depth" / f"{name}.zip", "w") as file:
                for i in range(frames - (name == "missing")):
                    data = exr_half(depth(i, height, width), zipped=i % 2 == 0)
                    file.writestr(f"{i:05d}.exr", data[:80] if name == "torn" and i == 1 else data)
        if self.config.init.instance:
            (out / "mask" / f"{name}.txt").write_text(f"0: background\n{PERSON}: person\n{SKY}: sky\n{CAR}: car\n")
            with zipfile.ZipFile(out / "mask" / f"{name}.zip", "w") as file:
                for i in range(frames):
                    file.writestr(f"{i:05d}.png", cv2.imencode(".png", mask(height, width))[1].tobytes())


make_pipeline = Pipeline


def _shape(stream):
    images = sorted(stream.path.glob("*.png"))
    return len(images), *cv2.imread(str(images[0])).shape[:2]


def poses(frames):
    """Returns poses that move along x. They start away from the origin, so that a reader has to normalize them."""
    world_from_cam = np.tile(np.eye(4, dtype=np.float32), (frames, 1, 1))
    world_from_cam[:, :3, 3] = (1.0, 2.0, 3.0)
    world_from_cam[:, 0, 3] += STEP_X * np.arange(frames)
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
