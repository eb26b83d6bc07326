"""Metadata in a legacy encoding is refused, because its videos would otherwise be labeled without their splits."""

from pathlib import Path

import pytest

from worldreel.pipelines import sources
from worldreel.shared.errors import InputError


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("metadata.csv", "video,caption,split\na.mp4,A café,test\n"),
        ("metadata.jsonl", '{"video": "a.mp4", "caption": "A café", "split": "test"}'),
        ("metadata.json", '[{"video": "a.mp4", "caption": "A café", "split": "test"}]'),
    ],
)
def test_metadata_of_a_folder_must_be_saved_as_utf8(tmp_path: Path, name: str, text: str) -> None:
    (tmp_path / "a.mp4").write_bytes(b"a video")
    (tmp_path / name).write_text(text, "cp1252")
    with pytest.raises(InputError, match=f"{name}.*save the file as UTF-8"):
        sources.entries(str(tmp_path))

    (tmp_path / name).write_text(text, "utf-8")
    assert [(entry.caption, entry.split) for entry in sources.entries(str(tmp_path))] == [("A café", "test")]


def test_video_is_left_out_if_its_caption_file_is_not_utf8(tmp_path: Path) -> None:
    for name, encoding in {"a": "cp1252", "b": "utf-8"}.items():
        (tmp_path / f"{name}.mp4").write_bytes(name.encode())
        (tmp_path / f"{name}.txt").write_text("A café", encoding)

    listing = sources.Listing(str(tmp_path))

    assert [(Path(entry.uri).name, entry.caption) for entry in listing] == [("b.mp4", "A café")]
    assert "save the file as UTF-8" in listing.left_out_table().decode()


def test_video_is_left_out_if_the_json_beside_it_is_not_utf8(tmp_path: Path) -> None:
    for name, encoding in {"a": "cp1252", "b": "utf-8"}.items():
        (tmp_path / f"{name}.mp4").write_bytes(name.encode())
        (tmp_path / f"{name}.json").write_text('{"caption": "A café", "split": "test"}', encoding)

    listing = sources.Listing(str(tmp_path))

    assert [(Path(entry.uri).name, entry.split) for entry in listing] == [("b.mp4", "test")]
    assert "save the file as UTF-8" in listing.left_out_table().decode()


def test_text_file_that_gives_no_caption_may_have_any_encoding(tmp_path: Path) -> None:
    (tmp_path / "metadata.csv").write_text("file_name,caption\na.mp4,A bar\nb.mp4,\n")
    trajectory = "# trajectoire générée\n" + "".join(f"{time} 0 0 0 0 0 0 1\n" for time in range(5))
    for name, text in {"a": "A café", "b": trajectory}.items():
        (tmp_path / f"{name}.mp4").write_bytes(name.encode())
        (tmp_path / f"{name}.txt").write_text(text, "cp1252")

    assert [entry.caption for entry in sources.entries(str(tmp_path))] == ["A bar", ""]
