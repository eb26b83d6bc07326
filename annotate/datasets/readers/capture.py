"""Reads captures: numbered images with cameras and optional depth, in `transforms.json` or a COLMAP model."""

import functools
import hashlib
import itertools
import statistics
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Annotated, Any, ClassVar, Literal

import numpy as np
from jaxtyping import Float32, Float64, UInt8
from pydantic import Field as Option

from ....shared import files, tables, video
from ....shared.errors import InputError
from ....shared.label_files.maps import clear_unknown_depth
from ....shared.label_files.stated_origins import StatedOrigins
from ....shared.source_map import Size, SourceMap
from ....shared.video import frame_folder
from ...ingest.options import Cut
from .. import reading
from ..dataset import About, Choice, Dataset, Facts, Frame, Scene
from . import capture_colmap, capture_transforms
from .capture_orientation import AS_STORED, Orientation, decode_stored_pixels, read_orientation
from .capture_views import Camera, View

_MILLIMETER = 0.001
_SAME_ASPECT = 0.02
_ORIENTATION_SAMPLES = 5


class Capture(Choice):
    """Reads captures; each folder with `transforms.json` or a COLMAP model is a scene."""

    kind: Literal["capture"] = "capture"
    about: ClassVar[About] = About(
        title="captures of nerfstudio, Instant-NGP or COLMAP",
        where="your own, or those of `worldreel export --format nerfstudio` and `--format colmap`",
        size="any",
        layout="transforms.json with the images that it names; or images/ and sparse/0/{cameras,images}.{bin,txt}",
        brings="cameras; depth if the capture has it",
    )
    fps: Annotated[float, Option(gt=0)] | None = None
    """Frame rate of the images, in fps. With null, an export of worldreel keeps its recorded rate. Of other
    captures, every image is used at the rate `cut.fps`, and the clips get the score `is_fps_guessed`."""
    metric: bool | None = None
    """Whether the camera poses were measured in meters. If true, the cameras and the depth are checked like ground
    truth. With null, the unit is assumed to be arbitrary, unless worldreel exported the capture in meters."""
    depth: bool = True
    """Whether to use the capture's depth maps. If false, depth is estimated as for a video."""
    depth_unit: Annotated[float, Option(gt=0)] | None = None
    """Factor that converts the values in the depth files to the unit of the poses. With null, the capture's own
    factor is used; if it has none, the factor is 0.001 for integer files and 1 for float files."""
    refine: bool = False
    """If true, the imported depth is corrected by triangulation, like that of a depth network. If false, it keeps its
    values, and gets a low weight where it contradicts the parallax."""
    trust_poses: bool = False
    """Whether to keep, with a warning, poses that seem not to fit the images. It applies only without depth."""

    def predict_labels(self, root: str, cut: Cut) -> frozenset[str]:
        """Predicts which labels need no estimating for the captures below `root`, judging by the first capture."""
        first = next(self.scenes(root), None)
        if self.depth and first is not None and any(view.depth for view in _read_views(first)):
            return frozenset({"cameras", "raw_depth"})
        return frozenset({"cameras"})

    def scenes(self, root: str) -> Iterator[str]:
        return reading.find_folders(root.rstrip("/"), is_capture)

    def open(self, uri: str) -> Scene:
        return _CaptureScene(uri, self, _read_views(uri), upright=True)


def open_for_cutting(dataset: Dataset, uri: str, cut: Cut) -> Scene:
    """Opens a scene of any dataset. Unlike `dataset.open`, it turns a capture upright only if `cut` says so."""
    if isinstance(dataset, Capture) and not cut.applies("upright"):
        return _CaptureScene(uri, dataset, _read_views(uri), upright=False)
    return dataset.open(uri)


def is_capture(folder: str) -> bool:
    """Whether the folder has `transforms.json` or a COLMAP model. No file is read."""
    return files.exists(files.join(folder, capture_transforms.NAME)) or bool(capture_colmap.find_models(folder))


def hash_content(uri: str) -> str:
    """Computes the SHA-256 of the cameras, images and depth maps of a COLMAP or nerfstudio capture.

    The hash depends neither on the folder's location nor on other files in it.
    """
    digest = hashlib.sha256()
    shots, _ = _number_views(uri, _read_views(uri))
    views = [view for shot in shots for view in shot.values()]
    for view in views:
        pose = np.rint(view.world_from_cam * 1e6).astype(np.int64).tolist()  # machines differ in the last bits
        contents = [video.hash_content(file) for file in (view.image, view.depth) if file and files.exists(file)]
        digest.update(repr((pose, *vars(view.camera).values(), view.depth_unit, contents)).encode())
    return digest.hexdigest()


def list_images(uri: str) -> dict[int, str]:
    """Returns the URI of each posed image of a capture, by its frame number."""
    shots, _ = _number_views(uri, _read_views(uri))
    return {number: view.image for shot in shots for number, view in shot.items()}


def _read_views(uri: str) -> list[View]:
    has_transforms = files.exists(files.join(uri, capture_transforms.NAME))
    return capture_transforms.read(uri) if has_transforms else capture_colmap.read(uri)


class _CaptureScene(Scene):
    """A COLMAP or nerfstudio capture, read as undistorted frames of one size with their cameras."""

    def __init__(self, uri: str, config: Capture, views: list[View], *, upright: bool) -> None:
        """Orders the posed images into shots, and decides the frames' common size and whether the poses are metric.

        With `upright`, frames are rotated as their EXIF tags say.
        """
        self._config = config
        self._upright = upright
        exported = _read_export_record(uri)
        shots, num_frames = _number_views(uri, views)
        self._views = {number: view for shot in shots for number, view in shot.items()}
        self._has_depth = config.depth and any(view.depth for view in self._views.values())
        self._get_undistorter = functools.lru_cache(maxsize=4)(_Undistorter)
        self._caption = exported.get("caption", "")

        typical_rgb, self._usual_orientation = self._read_image(self._choose_typical_view())
        height, width = self._usual_orientation.turn_size((typical_rgb.shape[0], typical_rgb.shape[1]))
        steps = np.concatenate([np.diff(list(shot)) for shot in shots])
        metric = exported.get("metric", False) if config.metric is None else config.metric
        is_scale_guessed = config.metric is None and exported.get("scale_source") in ("network", "checked")
        stated = exported.get("origins", StatedOrigins(focal_source="given" if config.metric else "network"))
        self.facts = Facts(
            uri=uri,
            licence=config.licence,
            fps=config.fps or exported.get("fps"),
            height=height,
            width=width,
            shots=tuple(np.array(list(shot), np.int64) for shot in shots),
            metric=metric,
            is_scale_guessed=is_scale_guessed,
            is_measured=bool(config.metric) and not config.refine,
            depth_origin=None if config.metric else stated.depth_origin(exported.get("scale_source", "arbitrary")),
            focal_source=stated.focal_source,
            focal_rel_ci=stated.focal_rel_ci,
            degenerate=stated.degenerate,
            refines_depth=config.refine,
            trusts_poses=config.trust_poses,
            is_turned=self._usual_orientation != AS_STORED,
            step=int(np.quantile(steps, 0.5, method="lower")) if len(steps) else 1,
            unused=reading.describe_unused(range(num_frames), [np.array(list(self._views))]),
        )

    def frame(self, number: int) -> Frame:
        """Reads an image with its camera and depth, undistorts and resizes it, and applies its EXIF orientation."""
        view = self._views[number]
        rgb, orientation = self._read_image(view)
        size = rgb.shape[0], rgb.shape[1]
        _check_shape(view.image, size, view.camera)

        # All frames show one world, so either all of them are mirrored or none is.
        orientation = orientation.with_handedness_of(self._usual_orientation)
        size_before_turning = orientation.turn_size((self.facts.height, self.facts.width))
        try:
            undistorter = self._get_undistorter(view.camera, size, size_before_turning)
        except InputError as error:
            raise InputError(f"{view.image}: {error}") from None

        frame = Frame(
            rgb=undistorter.resample_rgb(rgb),
            z=undistorter.resample_depth(self._read_depth(view)) if self._has_depth else None,
            world_from_cam=view.world_from_cam,
            intrinsics=undistorter.intrinsics,
        )
        return orientation.turn_frame(frame)

    def caption(self, numbers: np.ndarray) -> str:
        return self._caption

    def _choose_typical_view(self) -> View:
        """Chooses the image to whose size all frames are resized.

        It is the image with the median aspect ratio. If another EXIF orientation is more common in a small sample of
        the images, an image with that orientation is chosen instead.
        """
        views = sorted(self._views.values(), key=lambda view: view.camera.aspect)
        median_view = views[len(views) // 2]
        if not self._upright:
            return median_view

        candidates = [median_view, *views[:: max(len(views) // _ORIENTATION_SAMPLES, 1)]]
        orientations = {view: read_orientation(files.read_bytes(view.image)) for view in candidates}
        usual_orientation = statistics.mode(orientations.values())
        return next(view for view in candidates if orientations[view] == usual_orientation)

    def _read_image(self, view: View) -> tuple[UInt8[np.ndarray, "H W 3"], Orientation]:
        """Reads an image in the orientation for which its camera was calibrated.

        Returns the RGB pixels, and the EXIF rotation or flip that is still needed to make them upright.
        """
        if not self._upright:
            return _to_rgb(reading.read_pixels(view.image), view.image), AS_STORED
        pixels, orientation = decode_stored_pixels(files.read_bytes(view.image), view.image)
        rgb = _to_rgb(pixels, view.image)

        # COLMAP calibrates the stored pixels. If a tool has turned them first, the camera's aspect ratio shows it.
        size = rgb.shape[0], rgb.shape[1]
        if not _fits_camera(size, view.camera) and _fits_camera(orientation.turn_size(size), view.camera):
            return orientation.turn_image(rgb), AS_STORED
        return rgb, orientation

    def _read_depth(self, view: View) -> Float32[np.ndarray, "h w"]:
        """Reads an image's depth map at its stored resolution, in the unit of the poses.

        Unknown depth is 0. An image without a depth file gets a 1 x 1 map of 0.
        """
        if view.depth is None:
            return np.zeros((1, 1), np.float32)

        read = _DEPTH_READERS.get(view.depth.rpartition(".")[2].lower(), reading.read_pixels)
        values = np.squeeze(read(view.depth))
        if values.ndim != 2 or values.dtype.kind not in "uif" or values.dtype == np.uint8:
            description = f"{values.dtype} of shape {values.shape}"
            raise InputError(
                f"{view.depth}: holds {description}, expected depth in one channel of 16 bits or of floats"
            )
        _check_shape(view.depth, (values.shape[0], values.shape[1]), view.camera)

        unit = self._config.depth_unit or view.depth_unit or (1.0 if values.dtype.kind == "f" else _MILLIMETER)
        far = np.iinfo(np.uint16).max if values.dtype == np.uint16 else np.inf  # some sensors write it for no depth
        return (clear_unknown_depth(values, far=float(far)) * unit).astype(np.float32)


_DEPTH_READERS: dict[str, Callable[[str], np.ndarray]] = {
    "npy": reading.read_array,
    "npz": reading.read_array,
    "exr": functools.partial(reading.read_exr_channel, names=("Z", "depth", "Y", "R")),
    "bin": capture_colmap.read_depth_map,
}


class _Undistorter:
    """Undistorts the images and depth maps of one camera, and resizes them to the size that all frames share.

    Even undistorted images may need resizing, because COLMAP's undistorter gives each camera its own size.
    """

    def __init__(self, camera: Camera, source_size: Size, size: Size) -> None:
        """Creates the undistorter that maps a camera's images of `source_size` to pinhole images of `size`."""
        fx, fy, cx, cy = (np.array(camera.intrinsics) * np.tile(source_size[::-1], 2)).tolist()
        mapping = replace(SourceMap.centered(source_size, size), intrinsics=(fx, fy, cx, cy))
        if camera.model is not None:
            mapping = mapping.undistorted(camera.model, camera.distortion, size)

        self.mapping = mapping
        self.size = size
        self.intrinsics = mapping.clip_intrinsics((fx, fy, cx, cy), size)
        is_unchanged = camera.model is None and source_size == size
        self.resample_rgb = (lambda rgb: rgb) if is_unchanged else mapping.resampler(size)

    def resample_depth(self, z: Float32[np.ndarray, "h w"]) -> Float32[np.ndarray, "H W"]:
        """Resamples a depth map of any resolution by nearest neighbor, so that no two surfaces are blended."""
        if self.mapping.distortion_model is None and z.shape == self.mapping.source_size == self.size:
            return z
        columns, rows = np.moveaxis((self._source_fractions * z.shape[::-1]).astype(int), -1, 0)
        return z[rows.clip(0, z.shape[0] - 1), columns.clip(0, z.shape[1] - 1)]

    @functools.cached_property
    def _source_fractions(self) -> Float64[np.ndarray, "H W 2"]:
        """The position (x, y) of each output pixel in the source image, as fractions of its width and height."""
        centers = np.stack(np.meshgrid(np.arange(self.size[1]), np.arange(self.size[0])), -1) + 0.5
        return self.mapping.to_source(centers, self.size) / self.mapping.source_size[::-1]


def _to_rgb(pixels: np.ndarray, uri: str) -> UInt8[np.ndarray, "H W 3"]:
    """Converts the gray or color pixels of the file `uri` to RGB of 8 bits."""
    image = np.atleast_3d(pixels)
    if image.dtype not in (np.uint8, np.uint16):
        raise InputError(f"{uri}: holds {image.dtype}, expected an image of 8 or 16 bits")
    rgb = image[..., :3] if image.shape[2] >= 3 else image[..., [0, 0, 0]]
    return np.ascontiguousarray(rgb >> 8 if rgb.dtype == np.uint16 else rgb, np.uint8)


def _fits_camera(size: Size, camera: Camera) -> bool:
    return abs(size[1] / size[0] / camera.aspect - 1) <= _SAME_ASPECT


def _check_shape(uri: str, size: Size, camera: Camera) -> None:
    if not _fits_camera(size, camera):
        raise InputError(
            f"{uri}: is {size[1]} x {size[0]} pixels, but its camera has the aspect ratio {camera.aspect:.3g} : 1."
            " Use the images that the camera was calibrated for."
        )


def _number_views(uri: str, views: list[View]) -> tuple[list[dict[int, View]], int]:
    """Assigns frame numbers to posed images, and groups them into shots by image sequence and COLMAP model.

    Returns each shot's views by frame number, and the total number of frames. A rig has several image sequences. An
    image without a camera leaves a gap in the numbers, and so does a camera without an image. Raises InputError if no
    image exists.
    """
    by_image = {view.image: view for view in views}
    shots = dict[tuple[int, int], dict[int, View]]()
    offset = 0
    for images, existing in _find_sequences(by_image):
        for number, image in enumerate(images, offset):
            if image in by_image and image in existing:
                shots.setdefault((offset, by_image[image].model), {})[number] = by_image[image]
        offset += len(images)

    if not shots:
        raise InputError(
            f"{uri}: none of its {len(views)} images exists, for example {views[0].image}. Check the image paths "
            "in the camera file."
        )
    return list(shots.values()), offset


def _find_sequences(posed: Iterable[str]) -> Iterator[tuple[list[str], set[str]]]:
    """Groups the files in the folders of the `posed` images into sequences by name, such as `left_*.jpg`.

    For each sequence with a posed image, yields its ordered URIs, and the set of URIs that exist in its folder.
    """
    for folder, paths in itertools.groupby(sorted(uri.rpartition("/") for uri in posed), key=lambda path: path[0]):
        posed_names = {name for _, _, name in paths}
        present = set(reading.folder(folder))
        existing = {files.join(folder, name) for name in present}
        numbered = frame_folder.find_sequences(present | posed_names)
        unnumbered = sorted((present | posed_names).difference(*numbered.values()))
        for names in (unnumbered, *(numbered[pattern] for pattern in sorted(numbered))):
            if not posed_names.isdisjoint(names):
                yield [files.join(folder, name) for name in names], existing


def _read_export_record(uri: str) -> dict[str, Any]:
    """Reads the frame rate, scale, origins and caption that `worldreel export` saved when it wrote this capture folder.

    Returns an empty dictionary for a capture from another tool.
    """
    parent, _, name = uri.rpartition("/")
    clip_ids = dict.fromkeys((name, name.partition("-")[0]))  # the name of a shot begins with its first clip's ID
    record = next(filter(files.exists, (files.join(parent, "exported", f"{id_}.json") for id_ in clip_ids)), None)
    if record is None:
        return {}
    with reading.expect(record, "a record of `worldreel export`"):
        sequence = tables.read_json(record)["sequences"][0]
        return {
            "fps": float(sequence["fps"]),
            "metric": bool(sequence["metric"]),
            "caption": str(sequence["caption"]),
            "origins": StatedOrigins.of_record(record, sequence),
            # earlier releases did not record it, and most of their meters are a guess
            "scale_source": sequence.get("scale_source") or ("network" if sequence["metric"] else "arbitrary"),
        }
