"""The stamps by which changes of label files and absent videos are noticed."""

import pytest

from worldreel.pipelines.sources import Entry
from worldreel.pipelines.sources.stamping import Stamper
from worldreel.shared import files
from worldreel.shared.files import stamps


@pytest.mark.slow
def test_dot_file_is_found_among_many_label_files_of_a_bucket(bucket: str) -> None:
    files.write_whole(f"{bucket}/poses/.here.txt", b"x")
    entries = [Entry(uri="a.mp4", label_file=f"{bucket}/poses/{name}.txt") for name in (".here", ".gone", *range(100))]

    here, gone, *_ = Stamper().read_labels(entries)

    assert here != gone == [stamps.ABSENT]


@pytest.mark.slow
def test_folder_of_frames_is_found_among_many_videos_of_a_bucket(bucket: str) -> None:
    for name in ("here.mp4", "frames/0.png"):
        files.write_whole(f"{bucket}/in/{name}", b"x")
    gone = {f"{bucket}/in/{number}.mp4" for number in range(stamps.WORTH_A_LISTING)}

    assert Stamper().find_absent([f"{bucket}/in/here.mp4", f"{bucket}/in/frames", *gone]) == gone
