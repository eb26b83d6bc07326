"""Encodes an AnnotatedClip as the members that it has in a shard, and decodes them.

Each array is a member: `rgb.mp4`, `cameras.npz`, `depth.wrz`, `flow.forward.wrz`, `motion.dynamic.wrz`, ... Everything else
(sources, units, scores) is in `json`, with the checksum of every member, so that any members can be verified together with `json`.
"""

import json
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import MISSING, fields
from types import MappingProxyType
from typing import Any

import numpy as np

from ..clip import KEY_STRIDE, AnnotatedClip, Cameras, Depth, Flow, Motion, Points, Tracks
from ..config.store import Store
from ..errors import InputError
from ..files import url_secrets
from ..scale import ScaleSource, source_of_meters
from ..source_map import SourceMap
from . import codecs
from .index import FORMAT

Members = Mapping[str, bytes]

PUBLISHED_NAMES = {"json": "worldreel.txt"}
"""Renames the JSON member of a published clip to a text file: its fields differ between clips, which loaders of tables reject."""
PUBLISHED_FACTS = "facts.json"
"""The member of a published clip with the fields that all clips have."""

_SLOTS = {
    "cameras": Cameras,
    "flow": Flow,
    "depth": Depth,
    "motion": Motion,
    "key_flow": Flow,
    "points": Points,
    "tracks": Tracks,
}

_FLOW = (codecs.encode_flow, codecs.decode_flow)
_SCENE_FLOW = (codecs.encode_scene_flow, codecs.decode_half)
_UNCERTAINTY = (codecs.encode_uncertainty, codecs.decode_half)
_MASK = (codecs.encode_mask, codecs.decode_mask)

_COMPACT: dict[str, tuple[Callable[..., bytes], Callable[..., np.ndarray]]] = {
    "overlay": _MASK,
    "flow.forward": _FLOW,
    "depth.z": (codecs.encode_depth, codecs.decode_depth),
    "motion.dynamic": _MASK,
    "motion.unknown": _MASK,
    "motion.key_scene_flow": _SCENE_FLOW,
    "motion.key_scene_flow_valid": _MASK,
    "flow.backward": _FLOW,
    "motion.scene_flow": _SCENE_FLOW,
    "motion.scene_flow_valid": _MASK,
    "motion.sky": _MASK,
    "motion.instances": (codecs.encode_instances, codecs.decode_instances),
    "key_flow.forward": _FLOW,
    "key_flow.backward": _FLOW,
    "depth.confidence": _UNCERTAINTY,
    "flow.uncertainty": _UNCERTAINTY,
    "key_flow.uncertainty": _UNCERTAINTY,
    "points.p_cam": (codecs.encode_points, codecs.decode_half),
    "points.valid": _MASK,
    "tracks.p_world": (codecs.encode_tracks, codecs.decode_tracks),
    "tracks.visible": _MASK,
    "tracks.valid": _MASK,
}
"""The encoder and decoder of each array in the compact codec, by `slot.field`."""

_ORDER = ("json", "cameras", "rgb", *_COMPACT)
"""The order of members in the tar. What training reads (frames, overlay, forward flow, depth, motion masks, key scene
flow) comes first."""

_FINE = {"flow.forward", "flow.backward", "depth.z"}
"""Members whose encoder has an option for ground truth."""

_ADDED = {"motion.unknown": "motion.dynamic"}
"""Members that were added to the format later, each with the member that it is read with. `json` has their checksums under
`crc32_added` and names them in no slot, so that earlier releases, which would fail on them, skip them."""


def encode(
    clip: AnnotatedClip, store: Store, truth: str = "", *, reuse: Members = MappingProxyType({})
) -> dict[str, bytes]:
    """The clip's members by suffix, in the order of the tar. Raises InputError for values that cannot be encoded.

    Depth and flow from the source `truth` are ground truth, and are stored with finer steps. Flow that a stage estimated is
    stored with coarser ones, because it is most of a clip's bytes. The members in `reuse` are taken as they are; see
    `find_unchanged`.
    """
    exact = store.codec == "plain"
    slots = {slot: part for slot in _SLOTS if (part := getattr(clip, slot)) is not None}
    if store.pointmaps == "dense" and "points" not in slots and "cameras" in slots and "depth" in slots:
        slots["points"] = _unproject_depth(slots["depth"], slots["cameras"])
    arrays = {name: array for slot, part in slots.items() for name, array in _arrays(slot, part).items()}
    members = {"rgb.mp4": reuse.get("rgb.mp4") or codecs.encode_rgb(clip.rgb, clip.fps, 0 if exact else store.rgb_crf)}
    if clip.cameras is not None:
        members["cameras.npz"] = codecs.encode_cameras(clip.cameras.world_from_cam, clip.cameras.intrinsics)
    has_estimated_flow = any("flow" in stage.get("labels", ()) for stage in clip.provenance.values())
    extension = "npy" if exact else "wrz"
    for name, array in arrays.items():
        fine = bool(truth) and slots[name.partition(".")[0]].source == truth
        suffix = f"{name}.{extension}"
        members[suffix] = reuse.get(suffix) or _encode_array(clip.id, name, array, exact, fine, has_estimated_flow)
    if clip.overlay is not None:
        suffix = f"overlay.{extension}"
        members[suffix] = reuse.get(suffix) or _encode_array(clip.id, "overlay", clip.overlay, exact, False)
    if clip.input_image is not None:
        members["input_image.png"] = codecs.encode_image(clip.input_image)
    facts = {
        "format": FORMAT,
        "id": clip.id,
        "source": clip.source,
        "fps": float(clip.fps),
        "frames": [int(frame) for frame in clip.frames],
        "caption": clip.caption,
        "caption_source": clip.caption_source,
        "licence": clip.licence,
        "scores": {name: float(score) for name, score in clip.scores.items()},
        "slots": {slot: _scalar_fields(slot, part) for slot, part in slots.items()},
        "shapes": {name: list(array.shape) for name, array in {"rgb": clip.rgb, **arrays}.items()},
        "crc32": checksums({suffix: data for suffix, data in members.items() if _stem(suffix) not in _ADDED}),
    }
    if added := {suffix: data for suffix, data in members.items() if _stem(suffix) in _ADDED}:
        facts["crc32_added"] = checksums(added)
    if clip.source_map is not None:
        facts["source_map"] = clip.source_map.to_json()
    if clip.known_intrinsics is not None:
        facts["known_intrinsics"] = clip.known_intrinsics.tolist()
    if clip.provenance:
        facts["provenance"] = clip.provenance
    members["json"] = seal(facts)
    return {suffix: members[suffix] for suffix in ordered(members)}


def find_unchanged(edited: AnnotatedClip, stored: AnnotatedClip, stored_members: Members) -> dict[str, bytes]:
    """Returns the members of a stored clip whose arrays are the same in an edited copy of the clip.

    Encoding them again would take time, and the video would lose quality.
    """
    edited_arrays = _arrays_of_clip(edited)
    unchanged_names = set()
    for name, array in _arrays_of_clip(stored).items():
        if name in edited_arrays and (edited_arrays[name] is array or np.array_equal(edited_arrays[name], array)):
            unchanged_names.add(name)
    return {suffix: data for suffix, data in stored_members.items() if suffix.rpartition(".")[0] in unchanged_names}


def verify_members(clip_id: str, members: Members) -> dict[str, Any]:
    """Compares members with their checksums, and returns the content of `json`. Raises InputError if one is damaged."""
    facts = _read_facts(clip_id, members)
    expected = facts["crc32"] | facts.get("crc32_added", {})
    for suffix, data in members.items():
        if suffix in expected and checksum(data) != expected[suffix]:
            raise InputError(
                f"clip {clip_id}: {suffix} is corrupt or belongs to another clip, because its checksum differs"
            )
    return facts


def decode(clip_id: str, members: Mapping[str, bytes], frames: range | None = None) -> AnnotatedClip:
    """The clip with the labels that `members` hold. `json` must be one of them; unknown members are ignored.

    A slot without any member stays empty. If some arrays of a slot are missing, they are 0 and take no memory, so that
    `flow.forward` can be read without `flow.backward`; missing frames are black. Raises InputError that names clip and member.

    `frames` are the only frames whose labels are needed. The depth, flows and instances of others may then be 0.
    """
    facts = verify_members(clip_id, members)
    arrays: dict[str, dict[str, np.ndarray]] = {}
    expected = facts["crc32"] | facts.get("crc32_added", {})
    for suffix, data in members.items():
        if suffix in expected:
            slot, decoded = _decode_fields(clip_id, suffix, data, frames)
            arrays.setdefault(slot, {}).update(decoded)
    try:
        rgb = arrays.pop("rgb", {}).get("rgb", _zeros(facts["shapes"]["rgb"], np.uint8))
        overlay = arrays.pop("overlay", {}).get("overlay")
        input_image = arrays.pop("input_image", {}).get("input_image")
        slots = {slot: _make_part(slot, given, facts) for slot, given in arrays.items()}
        return AnnotatedClip(
            id=facts["id"],
            rgb=rgb,
            fps=facts["fps"],
            source=url_secrets.public(facts["source"]),  # earlier releases stored its signature
            frames=np.array(facts["frames"], np.int64),
            caption=facts["caption"],
            caption_source=facts.get("caption_source", ""),
            licence=facts["licence"],
            overlay=overlay,
            input_image=input_image,
            known_intrinsics=np.array(facts["known_intrinsics"]) if "known_intrinsics" in facts else None,
            source_map=SourceMap.from_json(facts["source_map"]) if "source_map" in facts else None,
            scores=facts["scores"],
            provenance=facts.get("provenance", {}),
            **slots,
        ).with_scale_source(_source_of_meters(facts))
    except KeyError as error:
        raise InputError(
            f"clip {clip_id}: its json lacks the field {error}. The shard is damaged, or was not written by worldreel."
        ) from None


def decode_member(suffix: str, data: bytes, frames: range | None = None) -> np.ndarray | dict[str, np.ndarray] | None:
    """Returns the array of one member, or the two arrays of `cameras.npz` by name. Other members, such as `json`, give None."""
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


def scale_source_of(facts: Mapping[str, Any]) -> ScaleSource:
    """Returns the scale source of a clip, given the content of its member `json`."""
    slots = facts["slots"]
    is_metric = slots.get("depth", slots.get("cameras", {})).get("metric")
    return _source_of_meters(facts) if is_metric else "arbitrary"


def _source_of_meters(facts: Mapping[str, Any]) -> ScaleSource:
    annotators = {slot: label["source"] for slot, label in facts["slots"].items()}
    from_network = facts["slots"].get("depth", {}).get("from_network", False)
    return source_of_meters(annotators, facts["scores"], from_network=from_network)


def ordered(suffixes: Iterable[str]) -> list[str]:
    """Members in the order of the tar; unknown ones last, by name."""
    rank = {stem: index for index, stem in enumerate(_ORDER)}
    return sorted(suffixes, key=lambda suffix: (rank.get(_stem(suffix), len(rank)), suffix))


def is_part(suffix: str, parts: Collection[str] | None) -> bool:
    """Whether `parts` names a member: `motion` names all members of that slot, `motion.dynamic` one. True for `json`."""
    stem = _stem(suffix)
    if parts is None or suffix == "json" or _ADDED.get(stem) in parts:
        return True
    if stem == "depth.z" and "depth.confidence" in parts:  # only the depth tells which pixels are valid
        return True
    return any(p == suffix or f"{stem}.".startswith(f"{p}.") for p in parts)


def checksum(data: bytes) -> str:
    """CRC-32, eight hex digits."""
    return f"{zlib.crc32(data):08x}"


def checksums(members: Mapping[str, bytes]) -> dict[str, str]:
    return {suffix: checksum(data) for suffix, data in members.items()}


def seal(facts: dict[str, Any]) -> bytes:
    """Serializes facts as JSON with an embedded checksum. The same facts give the same bytes."""
    try:
        return _canonical(facts | {"seal": checksum(_canonical(facts))}) + b"\n"
    except ValueError:
        scores = facts.get("scores", facts.get("row", {}))
        bad = {name: score for name, score in scores.items() if score != score}
        raise InputError(f"{facts.get('id', facts.get('clip_id'))}: {bad or 'a score'} is not finite") from None


def unseal(data: bytes) -> dict[str, Any]:
    """The facts that were given to `seal`. Raises InputError if a byte has changed."""
    try:
        facts = json.loads(data)
        seal = facts.pop("seal")
    except (ValueError, KeyError, AttributeError, TypeError):
        raise InputError("json is truncated, corrupt or not written by worldreel") from None
    if checksum(_canonical(facts)) != seal:
        raise InputError("json is corrupt: the clip's metadata does not match its checksum")
    return facts


def restate(data: bytes, **stated: Any) -> bytes:
    """Returns a clip's `json` member with other or further facts, such as `source`, `caption` or `licence`."""
    facts = unseal(data)
    if facts.get("caption_source") and stated.get("caption", facts["caption"]) != facts["caption"]:
        stated["caption_source"] = ""
    return seal(facts | stated)


def _canonical(facts: dict[str, Any]) -> bytes:
    return json.dumps(facts, sort_keys=True, allow_nan=False, separators=(",", ":"), ensure_ascii=False).encode()


def _read_facts(clip_id: str, members: Mapping[str, bytes]) -> dict[str, Any]:
    try:
        facts = unseal(members["json"])
    except KeyError:
        raise InputError(f"clip {clip_id}: has no json metadata file in its shard") from None
    except ValueError as error:
        raise InputError(f"clip {clip_id}: {error}") from None
    if facts.get("format", 0) > FORMAT:
        raise InputError(
            f"clip {clip_id}: written in format {facts['format']}, this worldreel reads up to {FORMAT}: update it"
        )
    if facts.get("id") != clip_id:
        raise InputError(f"clip {clip_id}: its json metadata belongs to the clip {facts.get('id')}")
    return facts


def _stem(suffix: str) -> str:
    """`slot.field` of a member, without the kind of file: `depth.z` for `depth.wrz`."""
    stem = suffix.rpartition(".")[0] or suffix
    return "depth.z" if stem == "depth" else stem


def _arrays(slot: str, part: Any) -> dict[str, np.ndarray]:
    """Returns the arrays of a slot that become members, by `slot.field`. Cameras are one member and are encoded separately."""
    if slot == "cameras":
        return {}
    if slot == "depth":  # `valid` is not stored: it is where z is above 0
        confidence = {} if part.confidence is None else {"depth.confidence": part.confidence}
        return {"depth": np.where(part.valid, part.z, np.float32(0)), **confidence}
    names = [f.name for f in fields(part) if isinstance(getattr(part, f.name), np.ndarray)]
    return {f"{slot}.{name}": getattr(part, name) for name in names}


def _arrays_of_clip(clip: AnnotatedClip) -> dict[str, np.ndarray]:
    """Returns the frames and the label arrays of a clip, by the names of their members without the extension."""
    arrays = {"rgb": clip.rgb}
    if clip.overlay is not None:
        arrays["overlay"] = clip.overlay
    for slot in _SLOTS:
        if getattr(clip, slot) is not None:
            arrays |= _arrays(slot, getattr(clip, slot))
    return arrays


def _encode_array(
    clip_id: str, name: str, array: np.ndarray, exact: bool, fine: bool, coarse_flow: bool = False
) -> bytes:
    stem = _stem(f"{name}.wrz")
    encode, _ = _COMPACT[stem]
    try:
        if exact:
            return codecs.encode_plain(array)
        if coarse_flow and not fine and encode is codecs.encode_flow:
            return codecs.encode_flow(array, coarse=True)
        return encode(array, fine=True) if fine and stem in _FINE else encode(array)
    except ValueError as error:
        raise InputError(f"{clip_id}: {name}: {error}") from None


def _decode_fields(clip_id: str, suffix: str, data: bytes, frames: range | None) -> tuple[str, dict[str, np.ndarray]]:
    """The slot, and its arrays by field."""
    stem = _stem(suffix)
    slot, _, field = stem.partition(".")
    try:
        array = decode_member(suffix, data, frames)
    except ValueError as error:
        raise InputError(f"clip {clip_id}: {suffix}: {error}") from None
    if array is None:
        raise InputError(
            f"clip {clip_id}: this version of worldreel cannot read the member {suffix}. Update worldreel."
        )
    if isinstance(array, dict):
        return slot, array
    if stem == "depth.z":
        return slot, {"z": array, "valid": array > 0}
    return slot, {field or slot: array}


def _decode_compact(stem: str, data: bytes, frames: range | None) -> np.ndarray:
    encode, decode = _COMPACT[stem]
    if frames is None or encode in (codecs.encode_mask, codecs.encode_tracks):  # these cost little
        return decode(data)
    if "key_" in stem:
        return decode(data, slice(frames[0] // KEY_STRIDE, frames[-1] // KEY_STRIDE + 1))
    return decode(data, slice(frames.start, frames.stop, frames.step))


def _scalar_fields(slot: str, part: Any) -> dict[str, Any]:
    values = {f.name: getattr(part, f.name) for f in fields(_SLOTS[slot]) if f"{slot}.{f.name}" not in _ADDED}
    values.pop("_meters_from", None)
    return {name: value for name, value in values.items() if not isinstance(value, np.ndarray)}


def _make_part(slot: str, arrays: dict[str, np.ndarray], facts: dict[str, Any]) -> Any:
    """The label of a slot. Required arrays that are not given are 0."""
    kind = _SLOTS[slot]
    values = facts["slots"][slot]
    for field in fields(kind):
        if field.default is MISSING and field.name not in values and field.name not in arrays:
            dtype = bool if field.name in ("dynamic", "valid", "visible", "scene_flow_valid") else np.float32
            arrays[field.name] = _zeros(facts["shapes"][f"{slot}.{field.name}"], dtype)
    return kind(**{name: tuple(value) if isinstance(value, list) else value for name, value in values.items()} | arrays)


def _zeros(shape: list[int], dtype: Any) -> np.ndarray:
    return np.broadcast_to(np.zeros((), dtype), shape)


def _unproject_depth(depth: Depth, cameras: Cameras) -> Points:
    import torch  # imported late: only this option needs it

    from .. import camera

    z = torch.from_numpy(depth.z).double()
    uv = camera.pixel_centers(z.shape[1], z.shape[2])
    p_cam = camera.unproject(uv, z, torch.from_numpy(cameras.intrinsics)[:, None, None]).float().numpy()
    p_cam = np.where(depth.valid[..., None], p_cam, np.float32(0))
    return Points(p_cam=p_cam, valid=depth.valid, metric=depth.metric, source=f"{depth.source}, unprojected")
