"""What a script saw of one version, and the files in which it is stored."""

import hashlib
import json
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import numpy as np

SAMPLE_SIZE = 20_000
DO_NOT_CACHE = "do-not-cache"
"""A script creates a file of this name if its next run may see something else, as after a failure."""
SUBJECT = "subject"
"""The name of a value that says what the others under its heading describe. They are compared only if it is equal."""

Record = dict[str, dict[str, Any]]
"""Named values under headings, such as a clip's arrays under the clip's name. A value is JSON or a `Fingerprint`."""


@dataclass(frozen=True, kw_only=True)
class Fingerprint:
    """Stands for an array. Its hash tells whether two arrays differ at all, and its sample by how much."""

    dtype: str
    shape: tuple[int, ...]
    digest: str
    sample: np.ndarray = field(compare=False, repr=False)
    """At most `SAMPLE_SIZE` values, from the same positions in all arrays of this shape."""

    @classmethod
    def of(cls, array: np.ndarray) -> "Fingerprint":
        values = array.ravel()
        positions = np.random.default_rng(0).choice(values.size, min(values.size, SAMPLE_SIZE), replace=False)
        digest = hashlib.sha256(f"{array.dtype}".encode() + values.tobytes()).hexdigest()
        return cls(dtype=str(array.dtype), shape=array.shape, digest=digest, sample=values[positions])


def as_array(content: bytes) -> np.ndarray:
    """Returns the bytes of a file as a value that a record can hold."""
    return np.frombuffer(content, np.uint8)


def save(record: Record, folder: Path = Path()) -> None:
    """Writes a record, in which arrays may stand for their fingerprints."""
    samples = {}

    def encode(value: Any) -> Any:
        if isinstance(value, np.generic):
            return value.item()
        fingerprint = value if isinstance(value, Fingerprint) else Fingerprint.of(value)
        samples[fingerprint.digest] = fingerprint.sample
        return {"dtype": fingerprint.dtype, "shape": fingerprint.shape, "digest": fingerprint.digest}

    (folder / "record.json").write_text(json.dumps(record, default=encode))
    np.savez_compressed(folder / "samples.npz", **samples)


def load(folder: Path) -> Record:
    with np.load(folder / "samples.npz", allow_pickle=False) as stored:
        samples = dict(stored)

    def decode(entry: dict[str, Any]) -> Any:
        if entry.keys() != {"dtype", "shape", "digest"}:
            return entry
        digest = entry["digest"]
        return Fingerprint(dtype=entry["dtype"], shape=tuple(entry["shape"]), digest=digest, sample=samples[digest])

    # NaN stays a text, because the number would differ from itself.
    return json.loads((folder / "record.json").read_text(), object_hook=decode, parse_constant=str)
