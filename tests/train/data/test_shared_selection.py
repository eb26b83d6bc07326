"""The ranks and workers of a machine read a large selection once."""

import shutil
import socket
import tempfile

import pyarrow.parquet as pq
import pytest

from tests.support.training import ranks
from worldreel.train.config import Generator
from worldreel.train.data import clips, reader
from worldreel.train.run.preflight import checks


@pytest.fixture
def dataset(small, tmp_path, monkeypatch):
    """Returns a dataset of six clips, with the threshold lowered so that its selection counts as large."""
    monkeypatch.setattr(clips, "MIN_SHARED_ROWS", 0)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    return shutil.copytree(small, tmp_path / "out")


def rows_of(selection):
    return [selection.row(number) for number in range(selection.num_rows)]


def test_second_rank_reads_the_shared_clip_table_instead_of_the_parquet_file(dataset, monkeypatch):
    expected = rows_of(clips.Selection(dataset))
    clips.Selection(dataset, is_shared=True)
    for method in "read", "iter_batches", "read_row_group":
        monkeypatch.delattr(pq.ParquetFile, method)

    assert rows_of(clips.Selection(dataset, is_shared=True)) == expected


def test_stale_shared_copy_is_not_used_after_the_selection_has_changed(dataset):
    path = dataset / "selection.parquet"
    table = pq.read_table(path)
    for caption in "a cat", "a dog":  # both files have the same size
        pq.write_table(table.set_column(table.column_names.index("caption"), "caption", [[caption] * 6]), path)

        assert clips.Selection(dataset, is_shared=True).row(0)["caption"] == caption


def test_cleanup_keeps_another_machines_copy_of_the_clip_table_in_a_common_tmpdir(dataset, tmp_path, monkeypatch):
    clips.Selection(dataset, is_shared=True)
    (first_copy,) = tmp_path.glob("worldreel-tables-*/*.arrow")
    monkeypatch.setattr(socket, "gethostname", lambda: "another-machine")

    clips.Selection(dataset, is_shared=True).unlink_shared_file()

    assert first_copy.exists()


def test_neither_training_nor_another_reader_leaves_a_temporary_file(dataset, tmp_path):
    checks.open_selection(ranks.BASE, [str(dataset)])
    clips.Selection(dataset)

    assert [path.name for path in tmp_path.glob("worldreel-tables-*/*")] == ["lock"]


def test_an_unusable_temporary_folder_only_warns(dataset, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "absent"))

    assert rows_of(checks.open_selection(ranks.BASE, [str(dataset)])) == rows_of(clips.Selection(dataset))
    assert "Set TMPDIR" in caplog.text


@pytest.mark.slow
def test_loader_worker_uses_the_shared_clip_table_after_the_parquet_file_is_deleted(dataset):
    stream = checks.open_stream(ranks.BASE, checks.open_selection(ranks.BASE, [str(dataset)]))
    (dataset / "selection.parquet").unlink()
    reading = ranks.BASE.reading.changed(workers=1)
    samples = reader.Samples(stream, str(dataset), [Generator()], reading, first_step=0, last_step=1, micro_batch=2)

    (loaded,) = reader.batches(samples)

    assert loaded.failures == ()
    assert loaded.batch.ids == (stream[0].clip_id, stream[1].clip_id)
