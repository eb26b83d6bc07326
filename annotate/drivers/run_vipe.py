"""Runs ViPE in its own environment: `python run_vipe.py PRESET [OVERRIDE ...]`."""

# pyright: reportMissingImports=false
import contextlib
import functools
import pathlib
import sys

from protocol import serve

FIXED = (
    "streams=frame_dir_stream",
    "streams.base_path=.",
    "pipeline.output.path=.",  # ViPE creates this folder at once, though each request names its own
    "pipeline.output.save_artifacts=true",
    "pipeline.output.save_viz=false",
)
MIN_FPS = 1.0
"""ViPE detects objects every two seconds, and divides by zero if that is less than one frame."""


def load():
    """Builds the ViPE pipeline from the preset and the overrides on the command line, and loads its networks."""
    import torch
    from vipe.config import parse_typed_config

    preset, *overrides = sys.argv[1:]
    config = parse_typed_config("default", hydra_args=[f"pipeline={preset}", *FIXED, *overrides]).pipeline
    if not torch.cuda.is_available():
        raise RuntimeError("ViPE needs a CUDA device, but the torch in its environment finds no GPU")
    from vipe.pipeline import make_pipeline

    pipeline = make_pipeline(config)
    _load_networks(config, pipeline.model_cache)
    _keep_dense_depth_networks(config, pipeline.model_cache)
    return pipeline


def _load_networks(config, cache):
    """Preloads ViPE's networks for SLAM, calibration, keyframe depth and segmentation into its model cache.

    Otherwise their loading time, and any error, would count against the first clip.
    """
    from vipe.priors.depth import make_depth_model
    from vipe.priors.geocalib import GeoCalib
    from vipe.priors.track_anything import TrackAnythingPipeline
    from vipe.slam.networks.droid_net import get_droid_net

    get_droid_net("cuda", cache)
    lens = "pinhole" if config.init.camera_type == "pinhole" else "distorted"
    cache.get(f"geocalib/{lens}", lambda: GeoCalib(weights=lens).cuda())
    if depth := config.slam.keyframe_depth:
        cache.get(f"depth/{depth}", lambda: make_depth_model(depth))
    if config.init.instance is not None:
        TrackAnythingPipeline(list(config.init.instance.phrases), model_cache=cache)


def _keep_dense_depth_networks(config, cache):
    """Makes ViPE keep its networks for dense depth, which it would load again for every clip.

    They are not preloaded: if they do not fit into the GPU's memory, a clip fails, and is repeated without them.
    """
    from vipe.pipeline import processors
    from vipe.priors.depth import make_depth_model

    def get_depth_model(name):  # the keyframes usually have the same network
        return cache.get(f"depth/{name}", lambda: make_depth_model(name))

    processors.make_depth_model = get_depth_model
    processors.PriorDAModel = functools.cache(processors.PriorDAModel)
    processors.VideoDepthAnythingDepthModel = functools.cache(processors.VideoDepthAnythingDepthModel)

    if config.post.depth_align_model == "mvd_dav3":
        from vipe.priors.depth.dav3 import DepthAnything3

        DepthAnything3.from_pretrained = functools.cache(DepthAnything3.from_pretrained)


@contextlib.contextmanager
def _calibrated(pipeline, intrinsics):
    """Makes ViPE use these pinhole intrinsics in place of GeoCalib's estimate, and keep them fixed.

    ViPE has no option for this. Its `init.intrinsics=gt` only freezes the estimate, and it refuses frames that come
    with intrinsics.
    """
    import torch
    from vipe.pipeline.processors import GeoCalibIntrinsicsProcessor
    from vipe.streams.base import AssignAttributesProcessor, FrameAttribute

    # worldreel has undistorted the frames, so the distortion of the preset `wide_angle` is 0.
    distortion = [0.0] * (pipeline.camera_type.intrinsics_dim() - len(intrinsics))
    parameters = torch.tensor([*intrinsics, *distortion])
    add_init_processors = pipeline._add_init_processors
    optimize_intrinsics = pipeline.slam_cfg.optimize_intrinsics

    def add_calibration(frames):
        attributes = {
            FrameAttribute.INTRINSICS: [parameters] * len(frames),
            FrameAttribute.CAMERA_TYPE: [pipeline.camera_type] * len(frames),
        }
        stream = add_init_processors(frames)
        others = [step for step in stream.processors if not isinstance(step, GeoCalibIntrinsicsProcessor)]
        stream.processors = [AssignAttributesProcessor(attributes), *others]
        return stream

    pipeline._add_init_processors = add_calibration
    pipeline.slam_cfg.optimize_intrinsics = False
    try:
        yield
    finally:
        pipeline._add_init_processors = add_init_processors
        pipeline.slam_cfg.optimize_intrinsics = optimize_intrinsics


def _fit_buffer(slam, num_frames):
    """Sizes ViPE's keyframe buffer for one clip. The default of 1,024 slots takes 3.3 GiB of GPU memory.

    Every frame may become a keyframe. ViPE's second pass then appends one chunk of frames to the keyframes.
    """
    slam.buffer = num_frames + slam.infill_chunk_size + 1


def annotate(pipeline, request):
    """Runs ViPE on a request's folder of frames. ViPE writes its results into the request's output folder."""
    from vipe.streams.base import ProcessedVideoStream
    from vipe.streams.frame_dir_stream import FrameDirStream

    class Frames(FrameDirStream):
        def fps(self):  # ViPE would assume 30
            return max(float(request["fps"]), MIN_FPS)

    pipeline.out_path = pathlib.Path(request["out"])
    image_dir = pathlib.Path(request["image_dir"])
    if not any(override.lstrip("+").startswith("pipeline.slam.buffer=") for override in sys.argv[2:]):
        _fit_buffer(pipeline.slam_cfg, len(list(image_dir.glob("*.png"))))

    frames = Frames(image_dir, name=request["id"])
    intrinsics = request.get("intrinsics")
    with _calibrated(pipeline, intrinsics) if intrinsics else contextlib.nullcontext():
        pipeline.run(ProcessedVideoStream(frames, []).cache(desc="frames"))


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
