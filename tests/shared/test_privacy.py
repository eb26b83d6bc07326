"""Paths and addresses become public names, and everything else stays."""

import numpy as np
import pytest

from worldreel.shared.clip import Clip
from worldreel.shared.privacy import anonymize, public_name
from worldreel.shared.shards import sketch

LOCATIONS = [
    "/home/MARKER/walk.mp4",
    "/home/a (MARKER), b: MARKER)/walk.mp4",
    "file:///home/MARKER/walk.mp4",
    "sintel:/home/MARKER/alley",
    "/MARKER/a.tar/walk.mp4#512+20",
    "s3://MARKER/my MARKER/walk.mp4",
    "gs://MARKER",
    "https://MARKER.org/s/MARKER/walk.mp4?id=MARKER",
    "https://MARKER.org/s/MARKER/walk.mp4?id=MARKER2",
    "https://me:MARKER@MARKER.org/walk.mp4;session=MARKER",
    "https://MARKER.org/d/MARKER",
    "HTTP://MARKER.org?v=MARKER",
]


@pytest.mark.parametrize("source", LOCATIONS)
def test_a_source_gets_the_same_public_name_wherever_a_row_quotes_it(source: str) -> None:
    row = anonymize({"source": source, "reasons": [f"{source}: is cut off"]})

    assert "MARKER" not in repr(row)
    assert row == {"source": public_name(source), "reasons": [f"{public_name(source)}: is cut off"]}
    assert anonymize(row) == row


def test_videos_of_the_same_name_stay_apart_and_keep_that_name() -> None:
    assert len(set(map(public_name, LOCATIONS))) == len(LOCATIONS)
    assert public_name("https://host/s/walk.mp4?id=1").endswith("/walk.mp4")
    assert public_name("https://host/a.mp4?X-Amz-Signature=1") == public_name("https://host/a.mp4?X-Amz-Signature=2")


@pytest.mark.parametrize(
    ("text", "rest"),
    [
        ("transformers(/home/MARKER/my MARKER/depth), sam2(IDEA/dino)", "/depth), sam2(IDEA/dino)"),
        ("transformers(../MARKER/depth)", "/depth)"),
        ("/MARKER (MARKER)/a.npz: has 3/4 of the poses", "/a.npz: has 3/4 of the poses"),
        ("cannot read 's3://MARKER/MARKER a/b.txt' now", "/b.txt' now"),
        ("/MARKER/a.txt and https://MARKER.org/b.txt?id=MARKER differ", "/b.txt differ"),
        ("/MARKER/captioner (licence: https://example.org/terms)", "/captioner (licence: https://example.org/terms)"),
    ],
)
def test_a_text_loses_only_the_locations_that_it_quotes(text: str, rest: str) -> None:
    assert "MARKER" not in anonymize(text)
    assert anonymize(text).endswith(rest)


def test_captions_licences_and_names_on_the_hub_stay() -> None:
    address = "https://creativecommons.org/licenses/by/4.0/"
    row = {
        "source": "worlds://00000001",
        "caption": "either/or /this/too",
        "licence": address,
        "annotator_licences": [address],
        "reasons": [f"licences: {address} is not allowed", "2 px / frame"],
        "annotators": [("depth", "transformers(Intel/zoedepth)")],
    }
    assert anonymize(row) == row


def test_the_sketch_of_a_bright_clip_stays_although_it_begins_like_a_path() -> None:
    rgb = np.full((2, 12, 16, 3), 253, np.uint8)
    row = sketch.columns(Clip(id="sky", rgb=rgb, fps=8.0, source="sky.mp4", frames=np.arange(2)))

    assert row["sketch"].startswith("/")
    assert anonymize(row) == row


def test_a_scheme_without_an_address_is_a_word_of_the_message() -> None:
    text = "expected a local path, file://, s3:// or gs://, or https:// for a video (or gs://)"
    assert anonymize(text) == text
