"""Encodes an AnnotatedClip as the members that it has in a shard, and decodes them.

Each array is a member: `rgb.mp4`, `cameras.npz`, `depth.wrz`, `flow.forward.wrz`, `motion.dynamic.wrz`, ... Everything
else (sources, units, scores) is in `json`, with the checksum of every member, so that any members can be verified
together with `json`. The names, order and codecs of the members follow from the table in `shared/arrays.py`.
"""

import json
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import MISSING, asdict, fields
from types import MappingProxyType
from typing import Any

import numpy as np

from ..arrays import ARRAYS, ArraySpec, Codec, Kind
from ..clip import KEY_STRIDE, STORED_LABELS, AnnotatedClip, Cameras, Depth, Points, Scaled, arrays_of
from ..config.store import Store
from ..errors import InputError
from ..origin import Origin, is_from_stage
from ..scale import ScaleSource, source_of_meters
from ..source_map import SourceMap
from . import codecs
from .index import FORMAT
from .upgrade import upgrade_metadata

Members = Mapping[str, bytes]

PUBLISHED_NAMES = {"json": "worldreel.txt"}
"""Gives a published clip's JSON file a text suffix, because table loaders reject fields that vary between clips."""
PUBLISHED_FACTS = "facts.json"
"""The suffix of a published clip's second JSON file, whose fields are the same for all clips."""

_CODECS: dict[Codec, tuple[Callable[..., bytes], Callable[..., np.ndarray]]] = {
    "depth": (codecs.encode_depth, codecs.decode_depth),
    "flow": (codecs.encode_flow, codecs.decode_flow),
    "instances": (codecs.encode_instances, codecs.decode_instances),
    "mask": (codecs.encode_mask, codecs.decode_mask),
    "points": (codecs.encode_points, codecs.decode_half),
    "scene_flow": (codecs.encode_scene_flow, codecs.decode_half),
    "tracks": (codecs.encode_tracks, codecs.decode_tracks),
    "uncertainty": (codecs.encode_uncertainty, codecs.decode_half),
}
"""The encoder and decoder of each compact codec. Frames, cameras and the input image have common formats instead."""

_COMPACT = {name: _CODECS[spec.codec] for name, spec in ARRAYS.items() if spec.codec in _CODECS}
"""The encoder and decoder of each array that is stored as a `.wrz` file, or as an `.npy` file if that is asked for."""

_STEMS = ("json", "cameras", *(name for name, spec in ARRAYS.items() if spec.codec))
"""The files that a clip can have, without their extensions."""
_ORDER = tuple(stem for stem in _STEMS if stem != "input_image")
"""The order of a clip's files in the tar. The input image follows them, sorted with the files of a publication."""

_ADDED = {name: spec.added_to for name, spec in ARRAYS.items() if spec.added_to}
"""Maps each array that was added to the format later to the array that it is always read with.

The JSON file has their checksums under `crc32_added`, and leaves them out of `slots`. That hides them from the releases
before `motion.unknown`. Later ones ask for an update if a clip has an array that they do not know.
"""


def encode(
    clip: AnnotatedClip, store: Store, truth: str = "", *, reuse: Members = MappingProxyType({})
) -> dict[str, bytes]:
    """Encodes a labeled clip as the files of a WebDataset sample, and returns them by suffix in the order of the tar.

    Estimated flow is quantized coarsely, because it takes most of a clip's bytes.

    Args:
        store: The options that choose the codec and the video quality.
        truth: The name of the source whose depth and flow are ground truth. They are quantized more finely.
        reuse: Files that are already encoded, and are taken as they are; see `find_unchanged`.

    Raises:
        InputError: If a value cannot be encoded.
    """
    lossless = store.codec == "plain"
    if store.pointmaps == "dense" and clip.points is None and clip.cameras is not None and clip.depth is not None:
        clip = clip.with_(points=_unproject_depth(clip.depth, clip.cameras))
    labels = {label_name: label for label_name in STORED_LABELS if (label := getattr(clip, label_name)) is not None}
    _check_rows(clip.id, labels)
    arrays = _compact_arrays(clip)

    members = {
        "rgb.mp4": reuse.get("rgb.mp4") or codecs.encode_rgb(clip.rgb, clip.fps, 0 if lossless else store.rgb_crf)
    }
    if clip.cameras is not None:
        members["cameras.npz"] = codecs.encode_cameras(clip.cameras.world_from_cam, clip.cameras.intrinsics)
    has_estimated_flow = is_from_stage("flow", clip.provenance)
    extension = "npy" if lossless else "wrz"
    for name, array in arrays.items():
        spec = ARRAYS[name]
        fine = bool(truth) and spec.label in labels and labels[spec.label].source == truth
        suffix = f"{_member_name(name)}.{extension}"
        members[suffix] = reuse.get(suffix) or _encode_array(clip.id, name, array, lossless, fine, has_estimated_flow)
    if clip.input_image is not None:
        members["input_image.png"] = codecs.encode_image(clip.input_image)

    # Everything else goes into the JSON file, together with the checksums of the other files.
    label_shapes = {_member_name(name): list(array.shape) for name, array in arrays.items() if ARRAYS[name].label}
    metadata = {
        "format": FORMAT,
        "id": clip.id,
        "source": clip.source,
        "fps": float(clip.fps),
        "frames": [int(frame) for frame in clip.frames],
        "caption": clip.caption,
        "caption_source": clip.caption_source,
        "licence": clip.licence,
        "scores": {name: float(score) for name, score in clip.scores.items()},
        "slots": {label_name: _scalar_fields(label_name, label) for label_name, label in labels.items()},
        # They are not in `slots`, where earlier releases refuse a field that they do not know.
        "origins": {label_name: label.origin for label_name, label in labels.items() if isinstance(label, Scaled)},
        "scale_source": _find_scale_source(clip),
        "shapes": {"rgb": list(clip.rgb.shape), **label_shapes},
        "crc32": checksums({suffix: data for suffix, data in members.items() if _stem(suffix) not in _ADDED}),
    }
    if added := {suffix: data for suffix, data in members.items() if _stem(suffix) in _ADDED}:
        metadata["crc32_added"] = checksums(added)
    if clip.source_map is not None:
        metadata["source_map"] = asdict(clip.source_map)
    if clip.known_intrinsics is not None:
        metadata["known_intrinsics"] = clip.known_intrinsics.tolist()
    if clip.provenance:
        metadata["provenance"] = clip.provenance

    members["json"] = seal(metadata)
    return {suffix: members[suffix] for suffix in sort_members(members)}


def find_unchanged(edited: AnnotatedClip, stored: AnnotatedClip, stored_members: Members) -> dict[str, bytes]:
    """Returns the encoded files of a stored clip that an edited copy can reuse, because their arrays are equal.

    Encoding them again would take time, and the video would lose quality.
    """
    edited_arrays, stored_arrays = ({"rgb": clip.rgb, **_compact_arrays(clip)} for clip in (edited, stored))
    unchanged_names = set()
    for name, array in stored_arrays.items():
        if name in edited_arrays and (edited_arrays[name] is array or np.array_equal(edited_arrays[name], array)):
            unchanged_names.add(name)
    return {suffix: data for suffix, data in stored_members.items() if _stem(suffix) in unchanged_names}


def verify_members(clip_id: str, members: Members) -> dict[str, Any]:
    """Verifies the checksums of a clip's files, and returns its JSON metadata. Raises InputError if one is damaged."""
    metadata = _read_metadata(clip_id, members)
    expected = metadata["crc32"] | metadata.get("crc32_added", {})
    for suffix, data in members.items():
        if suffix in expected and checksum(data) != expected[suffix]:
            raise InputError(
                f"clip {clip_id}: {suffix} is corrupt or belongs to another clip, because its checksum differs"
            )
    return metadata


def decode(clip_id: str, members: Mapping[str, bytes], frames: range | None = None) -> AnnotatedClip:
    """Decodes the files of a WebDataset sample (suffix -> bytes) into a labeled clip.

    The file `json` is required, and files that it does not list are ignored. A label without any file is None. If only
    some of its files are missing, optional arrays are None, and required ones are 0 and take no memory. Thus
    `flow.forward` can be read without `flow.backward`. Without the video, the frames are black.

    If `frames` is given, only their labels are needed, and the labels of other frames may be left as 0. Raises
    InputError with the names of the clip and of a damaged file.
    """
    metadata = verify_members(clip_id, members)
    arrays: dict[str, dict[str, np.ndarray]] = {}
    expected = metadata["crc32"] | metadata.get("crc32_added", {})
    for suffix, data in members.items():
        if suffix in expected:
            label_name, decoded = _decode_fields(clip_id, suffix, data, frames)
            arrays.setdefault(label_name, {}).update(decoded)
    return _build_clip(clip_id, arrays, metadata)


def decode_pairs(clip_id: str, members: Members, starts: Sequence[int]) -> list[AnnotatedClip]:
    """Decodes the labels of a few pairs of consecutive frames, as one clip of two frames for each of `starts`.

    This takes a fraction of the time and memory of `decode`. The frames are black, and the clips have no labels of
    latent frames and no tracks.
    """
    metadata = verify_members(clip_id, members)
    num_frames = len(metadata["frames"])
    length = min(2, num_frames)
    shapes = metadata["shapes"]

    def pair(start: int, num_entries: int) -> range:
        """Returns a pair's entries in an array that has one for each frame, or one for each pair."""
        return range(start, start + length - (num_frames - num_entries))

    pairs: list[dict[str, dict[str, np.ndarray]]] = [{} for _ in starts]
    for suffix in members.keys() & (metadata["crc32"] | metadata.get("crc32_added", {})):
        if (spec := ARRAYS.get(_stem(suffix))) and not _is_read_for_pairs(spec):
            continue
        num_entries = shapes.get(suffix.rpartition(".")[0], [num_frames])[0]
        wanted = sorted({entry for start in starts for entry in pair(start, num_entries)})
        label_name, decoded = _decode_entries(clip_id, suffix, members[suffix], wanted)
        for start, arrays in zip(starts, pairs):
            positions = [wanted.index(entry) for entry in pair(start, num_entries)]
            cut = {name: array[positions] for name, array in decoded.items()}
            arrays.setdefault(label_name, {}).update(cut)

    metadata.pop("source_map", None)
    metadata["shapes"] = {name: [len(pair(0, shape[0])), *shape[1:]] for name, shape in shapes.items()}
    return [
        _build_clip(clip_id, arrays, metadata | {"frames": metadata["frames"][start : start + length]})
        for start, arrays in zip(starts, pairs)
    ]


def _is_read_for_pairs(spec: ArraySpec) -> bool:
    """Checks whether `decode_pairs` decodes an array: it must be a map of each frame or pair, but not the video."""
    return spec.is_map and spec.time_axis != "Q" and spec.codec != "rgb"


def _build_clip(clip_id: str, arrays: dict[str, dict[str, np.ndarray]], metadata: dict[str, Any]) -> AnnotatedClip:
    """Builds a clip from its JSON metadata, and from the decoded arrays of each label."""
    try:
        own_arrays: dict[str, Any] = {"rgb": _zeros(metadata["shapes"]["rgb"], np.uint8)} | arrays.pop("", {})
        labels = {
            label_name: _build_label(label_name, label_arrays, metadata) for label_name, label_arrays in arrays.items()
        }
        return AnnotatedClip(
            id=metadata["id"],
            fps=metadata["fps"],
            source=metadata["source"],
            frames=np.array(metadata["frames"], np.int64),
            caption=metadata["caption"],
            caption_source=metadata.get("caption_source", ""),
            licence=metadata["licence"],
            known_intrinsics=np.array(metadata["known_intrinsics"]) if "known_intrinsics" in metadata else None,
            source_map=SourceMap.from_json(metadata["source_map"]) if "source_map" in metadata else None,
            scores=metadata["scores"],
            provenance=metadata.get("provenance", {}),
            **own_arrays,
            **labels,
        ).with_scale_source(metadata["scale_source"])
    except KeyError as error:
        raise InputError(
            f"clip {clip_id}: its json lacks the field {error}. The shard is damaged, or was not written by worldreel."
        ) from None


def decode_member(suffix: str, data: bytes, frames: range | None = None) -> np.ndarray | dict[str, np.ndarray] | None:
    """Decodes one file of a stored clip into an array, with the codec that its suffix implies.

    `cameras.npz` gives a dictionary of two arrays. `json` and unknown suffixes give None. If `frames` is given, the
    labels of other frames may be left as 0.
    """
    match suffix.rpartition("."):
        case "rgb", _, "mp4":
            return codecs.decode_rgb(data)
        case "input_image", _, "png":
            return codecs.decode_image(data)
        case "cameras", _, "npz":
            return dict(zip(("world_from_cam", "intrinsics"), codecs.decode_cameras(data)))
        case _, _, "npy":
            return codecs.decode_plain(data)
        case _, _, "wrz" if _stem(suffix) in _COMPACT:
            return _decode_compact(_stem(suffix), data, frames)
    return None


def _find_scale_source(clip: AnnotatedClip) -> ScaleSource:
    """Returns where a clip's scale comes from. Its labels know that even if it was cut, and so has no scores."""
    label = clip.depth or clip.cameras or clip.points
    if label is None or not label.metric:
        return "arbitrary"
    return source_of_meters(clip.scores) or label.scale_source


def sort_members(suffixes: Iterable[str]) -> list[str]:
    """Sorts the suffixes of a clip's files into their order in the tar. Unknown suffixes come last, by name."""
    rank = {stem: index for index, stem in enumerate(_ORDER)}
    return sorted(suffixes, key=lambda suffix: (rank.get(_stem(suffix), len(rank)), suffix))


def is_requested(suffix: str, parts: Collection[str] | None) -> bool:
    """Checks whether the clip's file with this suffix must be read to get the labels that `parts` names.

    `motion` requests all motion files, `motion.dynamic` a single array, and None everything. `json` is always read.
    """
    stem = _stem(suffix)
    if parts is None or suffix == "json" or _ADDED.get(stem) in parts:
        return True
    if stem == "depth.z" and "depth.confidence" in parts:  # only the depth tells which pixels are valid
        return True
    return any(part == suffix or f"{stem}.".startswith(f"{part}.") for part in parts)


def checksum(data: bytes) -> str:
    """Computes the CRC-32 of the data as eight hex digits."""
    return f"{zlib.crc32(data):08x}"


def checksums(members: Mapping[str, bytes]) -> dict[str, str]:
    return {suffix: checksum(data) for suffix, data in members.items()}


def seal(metadata: dict[str, Any]) -> bytes:
    """Serializes metadata as deterministic JSON with an embedded checksum. Raises InputError for NaN or infinity."""
    try:
        return _to_canonical_json(metadata | {"seal": checksum(_to_canonical_json(metadata))}) + b"\n"
    except ValueError:
        scores = metadata.get("scores", metadata.get("row", {}))
        nan_scores = {name: score for name, score in scores.items() if score != score}
        raise InputError(
            f"{metadata.get('id', metadata.get('clip_id'))}: {nan_scores or 'a score'} is not finite"
        ) from None


def unseal(data: bytes) -> dict[str, Any]:
    """Parses JSON metadata, and verifies and removes its embedded checksum. Raises InputError if it is damaged."""
    try:
        metadata = json.loads(data)
        stored_checksum = metadata.pop("seal")
    except ValueError, KeyError, AttributeError, TypeError:
        raise InputError("json is truncated, corrupt or not written by worldreel") from None
    if checksum(_to_canonical_json(metadata)) != stored_checksum:
        raise InputError("json is corrupt: the clip's metadata does not match its checksum")
    return metadata


def parse_metadata(data: bytes) -> dict[str, Any]:
    """Parses a clip's JSON file, of any release, into today's format. Raises InputError if it is damaged."""
    return upgrade_metadata(unseal(data))


def update_metadata(data: bytes, **changes: Any) -> bytes:
    """Returns a clip's JSON file with new values for fields such as `source`, `caption` or `licence`.

    Replacing a model's caption also clears `caption_source`.
    """
    metadata = parse_metadata(data)
    if metadata.get("caption_source") and changes.get("caption", metadata["caption"]) != metadata["caption"]:
        changes["caption_source"] = ""
    return seal(metadata | changes)


def _to_canonical_json(metadata: dict[str, Any]) -> bytes:
    return json.dumps(metadata, sort_keys=True, allow_nan=False, separators=(",", ":"), ensure_ascii=False).encode()


def _read_metadata(clip_id: str, members: Mapping[str, bytes]) -> dict[str, Any]:
    """Parses a clip's JSON file. Raises InputError if it is missing, damaged, too new, or belongs to another clip."""
    try:
        metadata = parse_metadata(members["json"])
    except KeyError:
        raise InputError(f"clip {clip_id}: has no json metadata file in its shard") from None
    except ValueError as error:
        raise InputError(f"clip {clip_id}: {error}") from None

    if metadata.get("format", 0) > FORMAT:
        raise InputError(
            f"clip {clip_id}: written in format {metadata['format']}, this worldreel reads up to {FORMAT}: update it"
        )
    if metadata.get("id") != clip_id:
        raise InputError(f"clip {clip_id}: its json metadata belongs to the clip {metadata.get('id')}")
    return metadata


def _stem(suffix: str) -> str:
    """Converts a file suffix to the name of its array, such as `depth.wrz` to `depth.z`."""
    stem = suffix.rpartition(".")[0] or suffix
    return "depth.z" if stem == "depth" else stem


def _member_name(name: str) -> str:
    """Converts the name of an array to that of its file, without the extension. It is the inverse of `_stem`."""
    return "depth" if name == "depth.z" else name


def _check_rows(clip_id: str, labels: Mapping[str, Any]) -> None:
    """Raises InputError if a label holds an array that `ARRAYS` does not describe, which the shard would lose."""
    for label_name, label in labels.items():
        for name, value in vars(label).items():
            if isinstance(value, np.ndarray) and value.ndim and f"{label_name}.{name}" not in ARRAYS:
                raise InputError(
                    f"{clip_id}: {label_name}.{name} is an array, but shards have no member for it. Leave it out, or "
                    "give it the type that its field declares."
                )


def _compact_arrays(clip: AnnotatedClip) -> dict[str, np.ndarray]:
    """Returns the clip's arrays that have a compact codec, as they are stored, by names such as `flow.forward`."""
    arrays = {spec.name: array for spec, array in arrays_of(clip) if spec.name in _COMPACT}
    if clip.depth is not None:  # `valid` is not stored: it is where z is above 0
        arrays["depth.z"] = np.where(clip.depth.valid, clip.depth.z, np.float32(0))
    return arrays


def _encode_array(clip_id: str, name: str, array: np.ndarray, lossless: bool, fine: bool, coarse_flow: bool) -> bytes:
    """Encodes one label array with the codec that belongs to its name, or as an npy file if `lossless` is set.

    `fine` quantizes ground-truth depth and flow more finely. Otherwise, `coarse_flow` quantizes flow more coarsely.
    """
    spec = ARRAYS[name]
    encode, _ = _COMPACT[name]
    try:
        if lossless:
            return codecs.encode_plain(array)
        if coarse_flow and not fine and spec.codec == "flow":
            return codecs.encode_flow(array, coarse=True)
        return encode(array, fine=True) if fine and spec.fine else encode(array)
    except ValueError as error:
        raise InputError(f"{clip_id}: {_member_name(name)}: {error}") from None


def _decode_fields(clip_id: str, suffix: str, data: bytes, frames: range | None) -> tuple[str, dict[str, np.ndarray]]:
    """Decodes one file of a clip, and returns the name of its label and the arrays for that label's fields.

    For example, `flow.forward.wrz` gives `("flow", {"forward": array})`. An array of the clip itself has the label "".
    """
    stem = _stem(suffix)
    label_name, _, field = stem.rpartition(".")
    try:
        array = decode_member(suffix, data, frames)
    except ValueError as error:
        raise InputError(f"clip {clip_id}: {suffix}: {error}") from None
    if array is None or stem not in _STEMS:
        raise InputError(
            f"clip {clip_id}: this version of worldreel cannot read the member {suffix}. Update worldreel."
        )

    if isinstance(array, dict):
        return stem, array
    if stem == "depth.z":
        return label_name, {"z": array, "valid": array > 0}
    return label_name, {field: array}


def _decode_entries(clip_id: str, suffix: str, data: bytes, entries: list[int]) -> tuple[str, dict[str, np.ndarray]]:
    """Does what `_decode_fields` does, but the arrays have only these entries of their first axis."""
    if not suffix.endswith(".wrz"):
        label_name, arrays = _decode_fields(clip_id, suffix, data, None)
        return label_name, {name: array[entries] for name, array in arrays.items()}
    try:
        taken = codecs.take_frames(data, entries)
    except InputError as error:
        raise InputError(f"clip {clip_id}: {suffix}: {error}") from None
    return _decode_fields(clip_id, suffix, taken, None)


def _decode_compact(stem: str, data: bytes, frames: range | None) -> np.ndarray:
    """Decompresses the array named `stem`. If `frames` is given, the other frames may be left as zeros."""
    spec = ARRAYS[stem]
    _, decode = _COMPACT[stem]
    if frames is None or spec.codec in ("mask", "tracks"):  # these cost little
        return decode(data)
    if spec.time_axis == "Q":
        return decode(data, slice(frames[0] // KEY_STRIDE, frames[-1] // KEY_STRIDE + 1))
    return decode(data, slice(frames.start, frames.stop, frames.step))


def _scalar_fields(label_name: str, label: Any) -> dict[str, Any]:
    """Returns the fields of a label that go into the clip's JSON file, such as `source` and `metric`."""
    values = {
        f.name: getattr(label, f.name)
        for f in fields(STORED_LABELS[label_name])
        if f"{label_name}.{f.name}" not in _ADDED
    }
    return {
        name: value
        for name, value in values.items()
        if not isinstance(value, np.ndarray) and name not in ("origin", "_meters_from")
    }


def _build_label(label_name: str, arrays: dict[str, np.ndarray], metadata: dict[str, Any]) -> Any:
    """Builds a label object, such as `Depth` or `Flow`, from decoded arrays and the clip's JSON metadata.

    Required arrays that were not read are filled with zeros.
    """
    label_class = STORED_LABELS[label_name]
    values = metadata["slots"][label_name]
    for field in fields(label_class):
        if field.default is MISSING and field.name not in values and field.name not in arrays:
            spec = ARRAYS[f"{label_name}.{field.name}"]
            arrays[field.name] = _zeros(metadata["shapes"][spec.name], bool if spec.kind is Kind.MASK else np.float32)

    scalars: dict[str, Any] = {
        name: tuple(value) if isinstance(value, list) else value for name, value in values.items()
    }
    if label_name in metadata["origins"]:
        scalars["origin"] = Origin(metadata["origins"][label_name])
    return label_class(**scalars | arrays)


def _zeros(shape: list[int], dtype: Any) -> np.ndarray:
    return np.broadcast_to(np.zeros((), dtype), shape)


def _unproject_depth(depth: Depth, cameras: Cameras) -> Points:
    """Unprojects depth maps into pointmaps in camera coordinates. Invalid pixels become 0."""
    import torch  # imported late: only this option needs it

    from .. import camera

    z = torch.from_numpy(depth.z).double()
    uv = camera.pixel_centers(z.shape[1], z.shape[2])
    p_cam = camera.unproject(uv, z, torch.from_numpy(cameras.intrinsics)[:, None, None]).float().numpy()
    p_cam = np.where(depth.valid[..., None], p_cam, np.float32(0))
    source = f"{depth.source}, unprojected"
    return Points(p_cam=p_cam, valid=depth.valid, metric=depth.metric, source=source, origin=depth.origin)
