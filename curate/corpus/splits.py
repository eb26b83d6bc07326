"""Which videos are held out. Each video has a key, and the key, the seed and the shares give its split.

A video keeps the key that it has in the present selection, also if its file changes: held-out footage that was encoded again must
not enter training. A new one takes that of its copies and its group, or else a hash of its content, so its path does not matter.
The scenes of datasets have no such hash, and use the path at which they were first seen.
A split that a folder, a list or a publication gives goes before the key.
"""

import logging
import re

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import UInt64

from ...shared.errors import InputError
from ...shared.process.terminal import number
from ...shared.shards.index import distinct_texts
from ...shared.shards.selection import read_split_keys
from ..config import Splits
from .sorted_rows import Hashes, hash_texts

log = logging.getLogger(__name__)


_NONE = np.uint64(2**64 - 1)
"""The key of a video that has none. It is above all others, so a minimum ignores it."""
_SPLITS = ("test", "validation", "train")
"""The order in which splits win if the copies of a video were given several."""


class Splitter:
    """Assigns split keys. Call `add` for every table and `decide` once; then `keys` looks up videos by `hash_sources`."""

    def __init__(self, out_uri: str, config: Splits) -> None:
        self._config = config
        self._parts = list[np.ndarray]()
        self._factor = hash_texts(pa.array([str(config.seed)]))[0] | np.uint64(1)
        """An odd factor, derived from the seed. Multiplying by it permutes the keys."""
        before = read_split_keys(out_uri)
        source = self.hash_sources(before)
        self._inverse = np.uint64(pow(int(self._factor), -1, 2**64))
        """The modular inverse of `_factor`. It turns a source's hash into the key that reproduces the split of earlier releases."""
        keys = before["split_key"].to_numpy() if "split_key" in before.column_names else source * self._inverse
        self._by_clip = _Lookup(hash_texts(before["clip_id"]), keys)
        self._by_source = _Lookup(source, keys)

    def hash_sources(self, table: pa.Table) -> Hashes:
        return hash_texts(table["source"], salt=f"{self._config.seed}:")

    def add(self, table: pa.Table, clip: Hashes, source: Hashes) -> None:
        sha256 = table["source_sha256"]
        content = np.where(sha256.is_valid().to_numpy(), hash_texts(sha256), source * self._inverse)
        group = source
        if self._config.group is not None:
            uris, index = distinct_texts(table["source"])
            matches = [re.search(self._config.group, uri) for uri in uris]
            names = pa.array([match and repr(match.groups() or match[0]) for match in matches], pa.string()).take(index)
            group = np.where(names.is_valid(), hash_texts(names), source)
        columns = source, group, content, self._by_clip(clip), self._by_source(source), self._given(table)
        self._parts.append(np.unique(np.stack(columns, 1), axis=0))

    def decide(self, copies: UInt64[np.ndarray, "M 2"]) -> None:
        """Gives copies and groups of videos one key. `copies` are pairs of sources that share footage.

        Raises InputError if the pattern of groups matches nothing.
        """
        from scipy.sparse import coo_array, csgraph

        source, group, content, by_clip, by_source, given = np.concatenate(self._parts).T
        if self._config.group is not None and (group == source).all():
            raise InputError(f"splits.group: {self._config.group} matches no video's path, expected a part of it")
        edges = np.concatenate([np.c_[source, group], np.c_[source, content], copies])
        nodes, ends = np.unique(edges.ravel(), return_inverse=True)
        graph = coo_array((np.ones(len(edges), bool), (ends[::2], ends[1::2])), shape=(len(nodes),) * 2)
        related = csgraph.connected_components(graph, directed=False)[1][ends[: 2 * len(source) : 2]].astype(np.uint64)
        keys = np.full(len(source), _NONE)
        for owner, key in ((group, by_clip), (group, by_source), (related, by_clip), (related, content)):
            keys = np.where(keys == _NONE, _Lookup(owner, key)(owner), keys)
        self.keys = _Lookup(source, keys)
        of_copies = _Lookup(related, given)(related)
        self._of_copies = _Lookup(source, of_copies)
        self._report_given(source, given, of_copies)
        if moved := len(set(source[(by_clip != _NONE) & (self.splits(by_clip) != self.splits(keys))])):
            log.warning("%d videos have changed their split, to be with the rest of their group", moved)
        if apart := len(set(source[self.splits(_Lookup(related, keys)(related)) != self.splits(keys)])):
            log.warning(
                "%d videos keep their split, though a copy is in another; delete selection.parquet to split anew", apart
            )

    def assign(self, keys: Hashes, table: pa.Table) -> np.ndarray:
        """The split of each clip: the one that it was given, else one given to a copy, else that of its key."""
        given = self._given(table)
        given = np.where(given == _NONE, self._of_copies(table["source_hash"].to_numpy()), given)
        return np.where(given == _NONE, self.splits(keys), np.take(_SPLITS, given.astype(np.int64)))

    def _given(self, table: pa.Table) -> Hashes:
        """The split that each clip was given, as an index into `_SPLITS`, or `_NONE`."""
        names = pa.array(_SPLITS if self._config.given else (), pa.string())
        return pc.index_in(table["split"], names).cast(pa.uint64()).fill_null(_NONE).to_numpy()  # pyright: ignore

    def _report_given(self, source: Hashes, given: Hashes, of_copies: Hashes) -> None:
        is_given = given != _NONE
        if is_given.any():
            videos = number(len(np.unique(source[is_given])), "video")
            level = logging.INFO if self._config == Splits() else logging.WARNING
            log.log(
                level, f"a folder, list or publication decides the split of {videos}; splits.given=false ignores it"
            )
        if leaking := len(set(source[is_given & (given != of_copies)])):
            log.warning(f"held-out footage is also in {number(leaking, 'video')} of another split; give them one split")

    def splits(self, keys: Hashes) -> np.ndarray:
        """The split of each key. Its permutation is read as a number from 0 to 1: first comes test, then validation, then train."""
        share = keys * self._factor / 2.0**64
        config = self._config
        held_out = np.where(share < config.test, "test", "validation")
        return np.where(share < config.test + config.validation, held_out, "train")


class _Lookup:
    """Gives the lowest key of each hash, or `_NONE`."""

    def __init__(self, hashes: Hashes, keys: Hashes) -> None:
        order = np.lexsort((keys, hashes))
        self._hashes = np.append(hashes[order], _NONE)
        self._keys = np.append(keys[order], _NONE)

    def __call__(self, hashes: Hashes) -> Hashes:
        index = np.searchsorted(self._hashes, hashes)
        return np.where(self._hashes[index] == hashes, self._keys[index], _NONE)
