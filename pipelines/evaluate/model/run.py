"""`worldreel evaluate model`: generated clips compared with labels that annotators find in their pixels, as in the paper's tables.

Some columns need a network (DINO, CLIP, DreamSim, AMT, Inception, I3D). Without it they show a dash.
"""

import glob
import itertools
import json
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from pathlib import Path
from typing import Any

import numpy as np
from jaxtyping import UInt8
from torch import Tensor

from pipelines.annotate.labeler import Labeler
from pipelines.engine.progress import number
from pipelines.evaluate import tables
from pipelines.evaluate.model import decoder, measures, networks, published
from pipelines.recipes import AnnotateRecipe
from pipelines.sources import VIDEO_SUFFIXES
from shared import files, shards, video
from shared.clip import AnnotatedClip, Clip
from shared.errors import InputError
from shared.geometry import metrics
from shared.process import device
from shared.process.clock import Clock
from shared.video import photo
from train.config import LATENT, TrainRecipe
from train.data.stream import Stream
from train.models import parts

QUALITY = ("dynamic", "object dynamic", "m.s.", "i2v-s", "i2v-b", "s.c.", "b.c.", "FVD", "FID")
"""The columns of the paper's Table 1. `dynamic` is VBench's rule applied to the recipe's flow; VBench itself uses RAFT.
`object dynamic` and background consistency are not in the paper."""
GEOMETRY = ("log_rmse", "delta_1.25", "ate", "rte", "rre_deg", "length", "rotation_deg")
"""The columns of the paper's Table 2."""
_PARTIAL = ".partial.jsonl"
SIGNATURES = ("static_collapse", "geometric_inconsistency", "camera_scene_confusion")


@dataclass(frozen=True, kw_only=True)
class Networks:
    """The paths of networks, in the formats of `published` or of `networks`, and what they are applied to.

    Networks that are not given are those that `worldreel weights fetch --recipe evaluate` downloaded.
    """

    subject: str | None = None
    """DINO ViT-B/16: i2v subject, subject consistency."""
    background: str | None = None
    """CLIP ViT-B/32: background consistency."""
    image_background: str | None = None
    """DreamSim: i2v background."""
    interpolator: str | None = None
    """AMT-S: motion smoothness."""
    fid: str | None = None
    """Inception."""
    fvd: str | None = None
    """I3D."""
    real: str | None = None
    """Shards or videos of real clips, for FID and FVD."""
    fvd_frames: int = 16
    """FVD uses this many first frames of each clip."""
    images: str | None = None
    """A folder of the images that the videos were made from, with the videos' names. Default: the first frames."""

    def __post_init__(self) -> None:
        if (self.fid or self.fvd) and self.real is None:
            raise InputError("FID and FVD compare with real clips: give their shards with --real")


def evaluate_model(
    generated: Sequence[str], recipe: AnnotateRecipe, json_: str | None = None, *, options: Networks | None = None
) -> dict[str, Any]:
    """Measures every clip of some folders and prints the paper's tables, with a row per folder, or per clip if there is one folder.

    A folder holds shards that `worldreel generate` wrote, or videos of any model. The recipe's annotators label the pixels alone;
    their labels are the reference. With `json_` the numbers of each clip are saved at once, and an interrupted call continues.
    Raises InputError if a folder holds no clip.
    """
    device.announce(is_large=True)
    options = add_fetched(options or Networks())
    # all paths are opened before the first clip is measured, so that a wrong one is refused at once
    distances, quality_networks = _load_distances(options), _load_quality_networks(options)
    clips_of = {folder: _read_clips(folder) for folder in generated}
    labeler, finished = Labeler(recipe, threads=1), _read_partial(json_)
    results: dict[str, Any] = {}
    for folder, clips in clips_of.items():
        measured: dict[str, Any] = {}
        gaussians = {name: measures.Gaussian() for name in distances}
        for clip in clips:
            key = json.dumps([folder, clip.id])
            if key not in finished:
                image = None if options.images is None else _find_image(options.images, clip.id)
                finished[key] = measure_clip(
                    clip, labeler(strip_labels(clip), Clock()), image=image, **quality_networks
                )
                _append_partial(json_, key, finished[key])
            measured[clip.id] = finished[key]
            for name, distance in distances.items():
                gaussians[name].add(distance.features(clip.rgb))
        total = metrics.average([clip["measures"] for clip in measured.values()])
        total |= {name: measures.frechet(distance.real, gaussians[name]) for name, distance in distances.items()}
        results[folder] = {"clips": measured, "total": total}
    _print_tables(results)
    for name, distance in distances.items():
        print(f"{name}: {distance.note}")
    _print_networks(options, recipe)
    _print_refusals(results)
    if json_ is not None:
        files.write_whole(json_, json.dumps(results, indent=2).encode())
        files.remove(json_ + _PARTIAL)
    return results


def add_fetched(options: Networks) -> Networks:
    """Fills in the published networks that are on this machine, where none is given."""
    return replace(
        options, **{name: j.find() for name, j in published.NETWORKS.items() if getattr(options, name) is None}
    )


def format_table(rows: Mapping[str, Mapping[str, float]], columns: Sequence[str]) -> str:
    """A Markdown table with a row for each model, as in the paper."""
    return tables.markdown(("method", *columns), ((name, *tables.cells(row, columns)) for name, row in rows.items()))


def _print_tables(results: dict[str, Any]) -> None:
    rows = {folder.rstrip("/").rpartition("/")[2]: result["total"] for folder, result in results.items()}
    if len(results) == 1:
        (result,) = results.values()
        rows = {name: clip["measures"] for name, clip in result["clips"].items()} | {"mean": result["total"]}
    for columns in (QUALITY, GEOMETRY, SIGNATURES):
        print(format_table(rows, columns), end="\n\n")
    clips = [clip for result in results.values() for clip in result["clips"].values()]
    count = sum("log_rmse" in clip["measures"] for clip in clips)
    print(
        f"geometry: measured on {count} of {len(clips)} clips (the others have no depth, or the annotators found none)"
    )
    print(
        "signatures: computed from the clip's own labels; everything else from labels that were estimated from its frames"
    )


def _print_refusals(results: dict[str, Any]) -> None:
    """Prints why clips have no geometry or signatures, the most frequent reason first."""
    refused = Counter(
        f"no {kind}: {reason.partition(': ')[2] or reason}"
        for result in results.values()
        for clip in result["clips"].values()
        for kind, reason in clip["refused"].items()
    )
    for reason, count in refused.most_common():
        print(f"{reason} ({count} clips)")


def _read_clips(folder: str) -> Iterator[AnnotatedClip]:
    """Clips from shards, or if there are none, videos as clips without labels. Raises InputError at once if there is none."""
    has_shards = next(files.list_files(folder, (".tar",)), None) is not None
    clips = shards.read_clips(folder) if has_shards else map(_read_video, files.list_files(folder, VIDEO_SUFFIXES))
    first = next(iter(clips), None)
    if first is None:
        raise InputError(f"{folder}: holds no clip, expected what `worldreel generate` writes, or videos")
    return itertools.chain((first,), clips)


def _read_video(uri: str) -> AnnotatedClip:
    facts = video.probe(uri)
    frames = [frame for _, frame in video.frames(facts)]
    sizes = dict.fromkeys(f"{frame.shape[1]} x {frame.shape[0]}" for frame in frames)
    if len(frames) < 2 or len(sizes) > 1:
        found = f"{number(len(frames), 'frame')} of {' and '.join(sizes)}" if frames else "no frame that can be decoded"
        raise InputError(f"{uri}: holds {found}, expected at least 2 of one size; convert it, or remove it")
    rgb = np.stack(frames)
    name = uri.rpartition("/")[2].rpartition(".")[0].replace(".", "-")
    return AnnotatedClip(id=name, rgb=rgb, fps=facts.fps, source=uri, frames=np.arange(len(rgb)))


def _find_image(folder: str, name: str) -> UInt8[np.ndarray, "H W 3"]:
    """Raises InputError if the folder has no image with this name."""
    path = next(iter(sorted(Path(folder).glob(f"{glob.escape(name)}.*"))), None)
    if path is None:
        raise InputError(
            f"{folder}: has no image {name}.png or .jpg, expected the one that the video {name} was made from"
        )
    return photo.read(str(path))


def _read_partial(json_: str | None) -> dict[str, Any]:
    """Clips that an earlier call measured before it was interrupted."""
    if json_ is None or not files.exists(json_ + _PARTIAL):
        return {}
    lines = files.read_bytes(json_ + _PARTIAL).decode().splitlines()
    return dict(json.loads(line) for line in lines if line.endswith("]"))  # the last line may be incomplete


def _append_partial(json_: str | None, key: str, clip: dict[str, Any]) -> None:
    if json_ is not None:
        with Path(json_ + _PARTIAL).open("a") as file:
            file.write(json.dumps([key, clip]) + "\n")


def evaluate_latents(out: str, recipe: TrainRecipe, clips: int) -> dict[str, float]:
    """Prints the mean errors of depth and flow of kept clips after the recipe's VAE has encoded and decoded them."""
    stream = Stream(out, batch=1, sizes=recipe.sizes, splits=("train", "validation", "test"))
    models = parts.build(recipe.model)
    batches = decoder.read_batches(stream, out, recipe, clips, LATENT)
    per_clip = [decoder.measure_round_trip(models.vae, batch, recipe.model.latent) for batch in batches]
    errors = metrics.average(per_clip)
    without_vae = {name.removesuffix(" limit"): value for name, value in errors.items() if name.endswith(" limit")}
    print(f"{len(per_clip)} clips at {recipe.sizes[0]}, VAE of {recipe.model.base}")
    print(format_table({"with the VAE": errors, "without": without_vae}, ("AbsRel", "EPE")))
    return errors


def strip_labels(clip: AnnotatedClip) -> AnnotatedClip:
    """The clip without labels."""
    return AnnotatedClip(**{part.name: getattr(clip, part.name) for part in fields(Clip)})


def measure_clip(clip: AnnotatedClip, reference: AnnotatedClip, **quality_networks: Any) -> dict[str, Any]:
    """Measures one clip, and says why some measures are missing. `quality_networks` are passed to `measure_quality`."""
    values, refused = dict(measures.measure_quality(reference, **quality_networks)), {}
    try:
        if clip.depth is not None and reference.depth is not None and clip.depth.source == reference.depth.source:
            raise InputError(f"{clip.id}: its depth comes from the annotator that would judge it ({clip.depth.source})")
        values |= measures.measure_geometry(clip, reference)
    except InputError as error:
        refused["geometry"] = str(error)
    try:
        signatures = measures.find_signatures(clip)
        values |= {name: float(getattr(signatures, name)) for name in SIGNATURES}
        values |= {f"own {name}": value for name, value in signatures.measures.items()}
    except InputError as error:
        refused["signatures"] = str(error)
    degenerate = reference.cameras.degenerate if reference.cameras else None
    return {"measures": values, "refused": refused, "reference_flags": degenerate}


class _Distance:
    """A Fréchet distance to real clips, in the features of one network."""

    def __init__(self, path: str, network: Callable[..., Tensor], real: str, num_frames: int | None) -> None:
        self._network, self._num_frames = network, num_frames
        self.real, count = measures.Gaussian(), 0
        for clip in _read_clips(real):
            self.real.add(self.features(clip.rgb))
            count += 1
        self.note = f"{count} real clips, covariance with N - 1, weights {networks.weight_hash(path)}"

    def features(self, rgb: UInt8[np.ndarray, "T H W 3"]) -> Tensor:
        return self._network(rgb[: self._num_frames])


def _load_distances(options: Networks) -> dict[str, _Distance]:
    """FVD and FID, as far as their networks are given."""
    distances = {}
    if options.fvd is not None and options.real is not None:
        network = networks.video_features(options.fvd)
        distances["FVD"] = _Distance(options.fvd, network, options.real, options.fvd_frames)
    if options.fid is not None and options.real is not None:
        distances["FID"] = _Distance(options.fid, networks.frame_features(options.fid), options.real, None)
    return distances


def _load_quality_networks(options: Networks) -> dict[str, Any]:
    """The networks of `measures.measure_quality`, each with the crop of the frame that VBench gives it."""
    paths = {name: getattr(options, name) for name in published.NETWORKS}
    loaded = {name: published.load(name, path) for name, path in paths.items() if path is not None}
    result: dict[str, Any] = {}
    if "subject" in loaded:
        result["subject"] = networks.backbone(loaded["subject"])
        result["image_subject"] = networks.backbone(loaded["subject"], "cropped")
    if "background" in loaded:
        result["background"] = networks.backbone(loaded["background"], "middle")
    if "image_background" in loaded:
        result["image_background"] = networks.backbone(loaded["image_background"], "squeezed")
    if "interpolator" in loaded:
        result["interpolate"] = networks.interpolator(loaded["interpolator"])
    return result


def _print_networks(options: Networks, recipe: AnnotateRecipe) -> None:
    """Prints which networks and annotators were used, and which are missing."""
    for option, network in published.NETWORKS.items():
        path = getattr(options, option)
        if path is None:
            how = "`worldreel weights fetch --recipe evaluate` downloads it"
            print(f"no {network.columns}: {network.name} is not on this machine; {how}")
        else:
            print(f"{option}: {Path(path).name}, weights {networks.weight_hash(path)}")
    missing = [name for name, path in (("FVD", options.fvd), ("FID", options.fid)) if path is None]
    if missing:
        print(f"no {' and '.join(missing)}: give {', '.join(f'--{name.lower()}' for name in missing)} and --real")
    stages = recipe.model_dump(include={"cameras", "depth", "flow"})
    print("reference: " + ", ".join(f"{stages[name]['kind']} {name}" for name in ("cameras", "depth", "flow")))
