from pathlib import Path

import pytest

from tests.support import living


@pytest.fixture
def source(tmp_path: Path) -> Path:
    living.put(tmp_path / "in", a=0, b=1)
    return tmp_path / "in"
