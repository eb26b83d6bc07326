"""Finds near-duplicates by their embeddings, including cropped or mirrored ones, which a perceptual hash misses.

The embeddings are kept in a temporary file. FAISS proposes neighbors from quantized codes, and the full embeddings
confirm them. The number of IVF cells grows with the dataset, and an HNSW graph finds the nearest cells, so the time per
clip stays about the same.
"""

import tempfile
from contextlib import suppress
from typing import Any

import numpy as np
from jaxtyping import Float16, Float32, Int64, UInt64

from ...shared.errors import InputError
from ...shared.files import explain_scratch_errors
from .search import check_size

EXACT_UP_TO = 10_000
"""The number of clips up to which all pairs are compared, without an approximate index."""
NEIGHBORS = 16
CODE_SIZE = 128
CLIPS_PER_CELL = 128
PROBED_CELLS = 4
_CHUNK = 2048

Vectors = Float16[np.ndarray, "M E"]
Rows = Int64[np.ndarray, " N"]


class Embeddings:
    """Stores clip embeddings in a temporary file, and searches them for near-duplicates. `close` removes the file."""

    def __init__(self) -> None:
        self._file = tempfile.TemporaryFile(prefix="worldreel-curate-")  # noqa: SIM115
        self._count = self._size = 0

    def add(self, vectors: Float32[np.ndarray, "N E"]) -> Rows:
        """Stores embeddings, and returns the positions by which a search refers to them."""
        if len(vectors):
            self._size = self._size or vectors.shape[1]
            check_size(vectors.shape[1], self._size)
            with explain_scratch_errors():
                self._file.write(vectors.astype(np.float16).tobytes())
                self._file.flush()
            self._count += len(vectors)
        return np.arange(self._count - len(vectors), self._count)

    def find_originals(self, ranked: Rows, groups: UInt64[np.ndarray, " N"], min_similarity: float) -> Rows:
        """Finds, for each clip, a better-ranked clip with nearly the same embedding, by a nearest-neighbor search.

        Args:
            ranked: The positions that `add` returned for the clips, the best clip first.
            groups: A hash for each clip. Clips with the same hash are not compared.
            min_similarity: The lowest cosine similarity of a match.

        Returns:
            The index in `ranked` of each clip's match, or -1.

        Raises:
            InputError: If FAISS is not installed.
        """
        original = np.full(len(ranked), len(ranked))
        if len(ranked) > 1:
            vectors = np.memmap(self._file, np.float16, "r", shape=(self._count, self._size))
            index = _build_faiss_index(vectors, ranked)
            for begin in range(0, len(ranked), _CHUNK):
                queries = vectors[ranked[begin : begin + _CHUNK]].astype(np.float32)
                distances, neighbors = index.search(queries, NEIGHBORS)

                # These are squared distances of unit vectors. The margin allows for the quantization error.
                query, rank = np.nonzero((neighbors >= 0) & (distances <= 2 * (1 - min_similarity) + 0.01))
                other = neighbors[query, rank]
                is_apart = groups[begin + query] != groups[other]
                query = query[is_apart]
                other = other[is_apart]

                # The full embeddings must confirm each candidate.
                is_duplicate = np.einsum("ne,ne->n", queries[query], vectors[ranked[other]]) >= min_similarity
                query = begin + query[is_duplicate]
                other = other[is_duplicate]
                np.minimum.at(original, np.maximum(query, other), np.minimum(query, other))
        return np.where(original < len(ranked), original, -1)

    def close(self) -> None:
        with suppress(OSError):  # it would repeat a write that has failed
            self._file.close()


def _build_faiss_index(vectors: Vectors, ranked: Rows) -> Any:
    """Builds a FAISS index of `vectors[ranked]`, which is exact for small datasets and approximate for large ones."""
    try:
        import faiss
    except ImportError:
        raise InputError(
            "Finding duplicates by their embeddings needs FAISS. Run `pip install faiss-cpu`, "
            "or ignore the embeddings with `--set duplicates.min_similarity=null`."
        ) from None

    size = vectors.shape[1]
    cells = len(ranked) // CLIPS_PER_CELL
    if len(ranked) <= EXACT_UP_TO:
        index = faiss.IndexFlatL2(size)
    else:
        index = faiss.index_factory(size, f"PCAR{min(size, CODE_SIZE)},IVF{cells}_HNSW32,SQ8")
        inverted: Any = faiss.downcast_index(faiss.extract_index_ivf(index))
        inverted.cp.spherical = True  # otherwise, cells near the mean take most clips
        inverted.by_residual = False
        inverted.nprobe = PROBED_CELLS
        inverted.cp.niter = 4
        inverted.cp.min_points_per_centroid = 1

        threads = faiss.omp_get_max_threads()
        faiss.omp_set_num_threads(1)  # the graph would depend on the order in which threads finish
        index.train(vectors[ranked[:: CLIPS_PER_CELL // 8]].astype(np.float32))
        faiss.omp_set_num_threads(threads)

    for begin in range(0, len(ranked), _CHUNK):
        index.add(vectors[ranked[begin : begin + _CHUNK]].astype(np.float32))
    return index
