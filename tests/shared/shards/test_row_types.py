"""The declared types of rows agree with the schemas of the stored tables."""

from worldreel.shared.shards.index import INDEX
from worldreel.shared.shards.row_types import IndexRow, SelectionRow
from worldreel.shared.shards.selection import CURATED


def test_index_row_requires_exactly_the_stored_columns():
    assert IndexRow.__required_keys__ == set(INDEX.names)


def test_selection_row_declares_exactly_the_columns_that_curate_writes():
    assert set(SelectionRow.__annotations__) == set(CURATED.names)
