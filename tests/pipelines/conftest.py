from collections.abc import Iterator

import pytest

from tests.support.workers import cached_work


@pytest.fixture(scope="module")
def with_cached_work() -> Iterator[None]:
    """Lets a file's tests decode, score, solve and audit each clip only once, however often they repeat a command."""
    with pytest.MonkeyPatch.context() as patch:
        cached_work.install(patch)
        yield
