"""The record of `remove` knows exactly which clips each search has seen, however they came and went."""

import random
from pathlib import Path

import numpy as np
import pytest
from pyarrow import parquet

from worldreel.shared.errors import InputError
from worldreel.shared.shards import removal_searches
from worldreel.shared.shards.removal_searches import Findings, Search

CONTENTS = [2**64 - 1 - number for number in range(12)]


def add(folder: Path, removed_id: str, copies: list[int], others: list[int]) -> None:
    search = Search([removed_id], dict.fromkeys(copies, removed_id), np.array(others, np.uint64))
    removal_searches.add(str(folder), search)


def test_each_search_is_recalled_exactly(tmp_path: Path) -> None:
    rng = random.Random(0)
    present = {f"removed{number}": rng.sample(CONTENTS, 9) for number in range(8)}
    for removed_id, (copy, *others) in present.items():
        add(tmp_path, removed_id, [copy], others)

    findings = Findings([str(tmp_path)])
    for removed_id, (copy, *others) in present.items():
        assert {content for content in CONTENTS if findings.rules_out(np.uint64(content), removed_id)} == set(others)
        assert findings.find_copies(np.array(CONTENTS, np.uint64), {7: removed_id}).tolist() == [
            [CONTENTS.index(copy), 7]
        ]


def test_further_searches_add_no_rows_and_a_repeated_one_changes_nothing(tmp_path: Path) -> None:
    for number in range(3):
        add(tmp_path, f"removed{number}", [], CONTENTS)
    (path,) = map(Path, removal_searches.list_files(str(tmp_path)))
    content = path.read_bytes()

    add(tmp_path, "removed2", [], CONTENTS)

    assert path.read_bytes() == content
    assert parquet.read_metadata(path).num_rows == len(CONTENTS)


def test_a_damaged_record_is_refused_until_it_is_deleted(tmp_path: Path) -> None:
    add(tmp_path, "removed", [], CONTENTS)
    (path,) = map(Path, removal_searches.list_files(str(tmp_path)))
    path.write_bytes(b"torn")
    with pytest.raises(InputError, match="is damaged"):
        Findings([str(tmp_path)])

    path.unlink()
    assert not Findings([str(tmp_path)]).rules_out(np.uint64(CONTENTS[0]), "removed")
