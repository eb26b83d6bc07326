"""A folder can be listed while a worker creates it."""

from pathlib import Path
from unittest.mock import Mock

import pytest
from pyarrow import fs

from worldreel.shared import files
from worldreel.shared.files import listing


def test_a_folder_that_appears_during_its_listing_is_listed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "a").write_text("abc")
    infos = fs.LocalFileSystem().get_file_info(fs.FileSelector(str(tmp_path)))
    racing = Mock(get_file_info=Mock(side_effect=[FileNotFoundError(2, "No such file or directory"), infos]))
    monkeypatch.setattr(listing, "resolve", lambda folder: (racing, str(folder)))

    assert files.sizes(tmp_path) == {"a": 3}
