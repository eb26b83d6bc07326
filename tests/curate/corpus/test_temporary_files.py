"""A temporary file that cannot be written is reported with its folder, which is not one that the user named."""

import resource
import tempfile
from contextlib import closing

import numpy as np
import pyarrow as pa
import pytest

from worldreel.curate.corpus import sorted_rows
from worldreel.curate.corpus.similar import Embeddings
from worldreel.shared.errors import StorageError


def store_embeddings() -> None:
    with closing(Embeddings()) as embeddings:
        embeddings.add(np.ones((2, 64), np.float32))


def sort_rows() -> None:
    hashes = np.arange(sorted_rows.IN_MEMORY + 1, dtype=np.uint64)
    with closing(sorted_rows.SortedRows()) as rows:
        rows.add(hashes, pa.table({"number": hashes}))


@pytest.mark.parametrize("write", [store_embeddings, sort_rows])
def test_a_full_temporary_folder_is_named(write) -> None:
    folder = tempfile.gettempdir()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (100, limits[1]))
    try:
        with pytest.raises(StorageError, match=f"{folder}: .*Set TMPDIR"):
            write()
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
