"""Captions and metadata in the folder layouts of other tools."""

import json
from pathlib import Path

import pytest

from worldreel.pipelines import sources
from worldreel.pipelines.sources.left_out import LeftOut

METADATA_JSON = '[{"file_path": "videos/a.mp4", "text": "A sofa.", "type": "video"}]'
LAYOUTS = [
    {"metadata.json": METADATA_JSON},
    {"metas/a.txt": "A sofa.\n"},
    {"captions/a.json": '{"caption": "A sofa."}'},
    {"videos/a.json": '{"caption": "A sofa."}'},
    {"videos/a.caption": "A sofa."},
    {"metadata.csv": "video,split\nvideos/a.mp4,test\n", "metas/a.txt": "A sofa."},
]


def write_files(folder: Path, contents: dict[str, str]) -> str:
    for name, text in {"videos/a.mp4": "", **contents}.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return str(folder)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_caption_is_found_in_each_supported_folder_layout(tmp_path: Path, layout: dict[str, str]) -> None:
    listing = sources.Listing(write_files(tmp_path, layout))

    assert [entry.caption for entry in listing] == ["A sofa."]
    assert listing.left_out_table() == b""


@pytest.mark.parametrize("layout", LAYOUTS)
def test_text_file_beside_the_video_takes_precedence_over_other_captions(
    tmp_path: Path, layout: dict[str, str]
) -> None:
    (entry,) = sources.entries(write_files(tmp_path, layout | {"videos/a.txt": "Mine."}))

    assert entry.caption == "Mine."


@pytest.mark.parametrize("source", ["", "videos/*.mp4", "videos/a.mp4"])
@pytest.mark.parametrize("name", ["videos/a.json", "videos/a.info.json"])
def test_json_beside_a_video_gives_its_licence_and_split(tmp_path: Path, source: str, name: str) -> None:
    write_files(tmp_path, {name: '{"license": "CC-BY-NC-4.0", "split": "test", "start": 60, "fx": "blur"}'})

    (entry,) = sources.entries(str(tmp_path / source))

    assert (entry.licence, entry.split, entry.start) == ("CC-BY-NC-4.0", "test", 0)


@pytest.mark.parametrize(
    "text",
    [
        "{",
        "[1]",
        '{"box": 1}\n{"box": 2}',
        '{"text": "EXIT"}\n{"text": "STOP"}',
        '{"text": "Hello!", "segments": [], "language": "en"}',
    ],
)
def test_other_json_beside_a_video_only_warns(tmp_path: Path, text: str, caplog: pytest.LogCaptureFixture) -> None:
    (entry,) = sources.entries(write_files(tmp_path, {"videos/a.json": text}))

    assert entry.caption == ""
    assert "such files are not used as metadata" in caplog.text


@pytest.mark.parametrize(
    "text",
    ['{"split": "test",}', "{'license': 'own'}", '{"caption": "A wa', '{"caption": "\\ud83d", "split": "test"}'],
)
def test_a_video_is_not_labeled_without_the_values_of_its_damaged_json(tmp_path: Path, text: str) -> None:
    source = write_files(tmp_path, {"videos/a.json": text, "videos/b.mp4": "a video"})
    left_out = LeftOut()

    (entry,) = sources.entries(source, left_out=left_out)

    assert entry.uri.endswith("b.mp4")
    assert left_out.main_problem.startswith(f"{tmp_path}/videos/a.json: ")


def test_a_large_metadata_json_may_have_a_single_line(tmp_path: Path) -> None:
    absent_rows = [{"file_path": f"videos/{number}.mp4", "text": "word " * 1000} for number in range(250)]
    text = json.dumps(absent_rows + json.loads(METADATA_JSON))

    (entry,) = sources.entries(write_files(tmp_path, {"metadata.json": text}))

    assert entry.caption == "A sofa."


def test_a_text_file_does_not_replace_the_caption_of_a_range(tmp_path: Path) -> None:
    metadata = '[{"video": "videos/a.mp4", "end": 1, "text": "A part."}]'

    (entry,) = sources.entries(write_files(tmp_path, {"metadata.json": metadata, "videos/a.txt": "The whole."}))

    assert entry.caption == "A part."
