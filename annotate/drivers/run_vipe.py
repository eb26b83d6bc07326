"""Runs ViPE in its own environment: `python run_vipe.py PRESET [OVERRIDE ...]`."""

# pyright: reportMissingImports=false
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
            return float(request["fps"])

    pipeline.out_path = pathlib.Path(request["out"])
    image_dir = pathlib.Path(request["image_dir"])
    if not any(override.lstrip("+").startswith("pipeline.slam.buffer=") for override in sys.argv[2:]):
        _fit_buffer(pipeline.slam_cfg, len(list(image_dir.glob("*.png"))))

    frames = Frames(image_dir, name=request["id"])
    pipeline.run(ProcessedVideoStream(frames, []).cache(desc="frames"))


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
