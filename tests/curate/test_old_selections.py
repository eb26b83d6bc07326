"""A selection that lacks newer columns is completed where it is read."""

from pathlib import Path

import pyarrow as pa
import pytest

from tests.support.curation import ALL, row, write
from worldreel.curate import select
from worldreel.shared.shards import selection


@pytest.mark.parametrize(
    ("lacking", "allowed"), [({"allowed"}, {"kept", "partial"}), ({"allowed", "partial_weight"}, {"kept"})]
)
def test_old_selection_allows_only_the_clips_that_it_uses(tmp_path: Path, lacking: set[str], allowed: set[str]) -> None:
    out = write(tmp_path, [row("kept"), row("partial"), row("dropped")])
    select.curate(out, ALL, marks={"partial": "wrong depth", "dropped": "drop"})
    schema = pa.schema([field for field in selection.CURATED if field.name not in lacking])
    selection.write_selection(out, [selection.read_selection(out, schema.names)], schema)

    (rows,) = selection.iter_row_groups(out, ["clip_id", "allowed"])
    assert set(rows.filter(rows["allowed"])["clip_id"].to_pylist()) == allowed
    assert selection.read_selection(out, ["allowed"])["allowed"].to_pylist() == rows["allowed"].to_pylist()


def test_selection_with_only_the_basic_columns_gives_all_columns(tmp_path: Path) -> None:
    out = write(tmp_path, [row("kept"), row("partial"), row("listed"), row("reviewed")])
    (tmp_path / "drop.txt").write_text("listed")
    select.curate(out, ALL.changed(drop_list=f"{out}/drop.txt"), marks={"partial": "wrong depth", "reviewed": "drop"})
    selection.write_selection(out, [selection.read_selection(out)])

    (rows,) = selection.iter_selection(out, selection.CURATED.names)
    assert {clip["clip_id"] for clip in rows if clip["unwanted"]} == {"listed", "reviewed"}
    assert rows[0].keys() == set(selection.CURATED.names)
    assert rows[0]["quality"] is None
