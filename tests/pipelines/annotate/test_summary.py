"""The last words of `annotate`."""

import pytest

from worldreel.pipelines.annotate.run import Summary


@pytest.mark.parametrize("failed", [0, 1])
def test_the_summary_says_how_to_retry_only_if_clips_failed(failed: int) -> None:
    summary = Summary(videos=2, annotated=1, screened=0, failed=failed, videos_partly_used=0, out="out")
    assert ("updating worldreel, add --retry failed" in str(summary)) == bool(failed)
