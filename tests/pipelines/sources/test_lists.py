"""Lists of videos and captions, in the layouts that trainers use."""

import io
import json
import tarfile
from pathlib import Path

import numpy as np
import pytest

from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines import sources
from worldreel.shared import files, shards, video
from worldreel.shared.errors import InputError


def captions(source: Path | str) -> dict[str, str]:
    """File name to caption. Of a video that comes twice the first counts, as in the manifest."""
    caption_by_name: dict[str, str] = {}
    for entry in sources.entries(str(source)):
        caption_by_name.setdefault(Path(entry.uri).name, entry.caption)
    return caption_by_name


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name in ("a.mp4", "b.mp4"):
        (tmp_path / name).write_bytes(b"x")
    return tmp_path


BOTH = {"a.mp4": "A man walks", "b.mp4": "Two dogs"}


@pytest.mark.parametrize("video", ["uri", "url", "path", "file", "file_name", "video", "media_path", "Video Path"])
@pytest.mark.parametrize("caption", ["caption", "Text", "prompt"])
def test_video_lists_accept_common_aliases_for_the_path_and_caption_columns(
    folder: Path, video: str, caption: str
) -> None:
    (folder / "list.csv").write_text(f"id,{video},{caption}\n0,a.mp4,A man walks\n1,b.mp4,Two dogs\n")
    assert captions(folder / "list.csv") == BOTH

    rows = [{video: name, caption: text, "other": None} for name, text in BOTH.items()]
    (folder / "list.jsonl").write_text("\n".join(map(json.dumps, rows)))
    assert captions(folder / "list.jsonl") == BOTH

    (folder / "list.json").write_text(json.dumps(rows, indent=1))
    assert captions(folder / "list.json") == BOTH


@pytest.mark.parametrize("name", ["metadata.csv", "metadata.jsonl"])
def test_a_folder_with_metadata_gives_its_videos_with_captions(folder: Path, name: str) -> None:
    (folder / "extra.mp4").write_bytes(b"x")
    rows = [{"file_name": name, "text": text} for name, text in BOTH.items()]
    table = "file_name,text\n" + "".join(f"{r['file_name']},{r['text']}\n" for r in rows)
    (folder / name).write_text(table if name.endswith("csv") else "\n".join(map(json.dumps, rows)))
    assert captions(folder) == BOTH | {"extra.mp4": ""}


@pytest.mark.parametrize(
    "text", ["camera,lens\nX100,35\n", "url,text\nhttps://x.org/a,A man\n", "file,text\nc.wav,Wind\n"]
)
def test_metadata_csv_that_names_no_local_video_is_ignored(folder: Path, text: str) -> None:
    (folder / "metadata.csv").write_text(text)
    assert captions(folder) == {"a.mp4": "", "b.mp4": ""}


def test_videos_txt_has_its_captions_in_prompts_txt(folder: Path) -> None:
    (folder / "videos.txt").write_text("a.mp4\nb.mp4\n")
    (folder / "prompts.txt").write_text("A man walks\nTwo dogs\n\n")
    assert captions(folder) == captions(folder / "videos.txt") == BOTH
    (folder / "prompts.txt").write_text("A man walks\nTwo dogs\nA cat\n")
    with pytest.raises(InputError, match=r"prompts.txt, line 3: has no video on the same line of videos.txt"):
        captions(folder)


def test_the_text_beside_a_video_is_its_caption(folder: Path) -> None:
    (folder / "a.txt").write_bytes("Ein Bär läuft\r\n".encode("utf-8-sig"))
    (folder / "a.b.mp4").write_bytes(b"x")
    expected = {"a.mp4": "Ein Bär läuft", "a.b.mp4": "", "b.mp4": ""}
    assert captions(folder) == expected
    assert captions(f"{folder}/*.mp4") == expected
    assert captions(folder / "a.mp4") == {"a.mp4": "Ein Bär läuft"}


def test_caption_files_beside_videos_are_read_in_a_bucket(bucket: str) -> None:
    for name, content in {
        "a.mp4": b"x",
        "a.txt": b"A man walks",
        "deep/b.mp4": b"x",
        "deep/b.txt": b"Two dogs",
    }.items():
        files.write_whole(f"{bucket}/in/{name}", content)

    assert captions(f"{bucket}/in") == BOTH


def tar(path: Path, members: dict[str, bytes]) -> None:
    with tarfile.open(path, "w") as file:
        for name, data in members.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            file.addfile(info, io.BytesIO(data))


def test_webdataset_tars_yield_decodable_videos_with_captions_and_metadata(tmp_path: Path) -> None:
    video_bytes = quick.video(tmp_path / "a.mp4", 0).read_bytes()
    metadata = json.dumps(
        {"caption": "not this", "licence": "CC0-1.0", "aesthetic": 5.5, "url": "https://x", "clip_score": None}
    )
    (tmp_path / "set").mkdir()
    tar(tmp_path / "set/0.tar", {"0.json": metadata.encode(), "0.mp4": video_bytes, "0.txt": b"A man walks\n"})
    tar(tmp_path / "set/1.tar", {"1.mp4": video_bytes, "1.json": b'{"text": "Two dogs"}', "2.txt": b"no video"})

    first, second = entries = list(sources.entries(str(tmp_path / "set")))
    assert (first.caption, first.licence, first.scores) == ("A man walks", "CC0-1.0", {"aesthetic": 5.5})
    assert second.caption == "Two dogs"

    # A glob and a single tar work like the folder.
    assert list(sources.entries(str(tmp_path / "set/*.tar"))) == entries
    assert list(sources.entries(str(tmp_path / "set/0.tar"))) == [first]

    assert first.uri.startswith(f"{tmp_path}/set/0.tar/0.mp4#")
    on_disk, in_tar = (video.probe(uri) for uri in (str(tmp_path / "a.mp4"), first.uri))
    frame_numbers = np.array([0, 7])
    np.testing.assert_array_equal(video.read(in_tar, frame_numbers), video.read(on_disk, frame_numbers))


@pytest.mark.slow
def test_annotate_labels_each_video_once_with_its_caption_from_a_tar_or_metadata_csv(tmp_path: Path) -> None:
    folder = tmp_path / "folder"
    tars = tmp_path / "tars"
    video_bytes = [quick.video(folder / f"{name}.mp4", seed).read_bytes() for seed, name in enumerate("ab")]
    (folder / "metadata.csv").write_text("file_name,text\na.mp4,A man walks\n")
    tars.mkdir()
    tar(tars / "0.tar", {"a.mp4": video_bytes[0], "a.txt": b"A man walks", "b.mp4": video_bytes[1]})

    for source in (folder, tars):
        assert run_annotate(source, tmp_path / f"{source.name}-out").videos == 2
        clips = shards.read_clips(f"{tmp_path}/{source.name}-out")
        assert sorted(clip.caption for clip in clips) == ["", "", "A man walks", "A man walks"]


def test_text_list_accepts_quotes_comments_home_paths_file_urls_and_backslashes(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(folder / "home"))
    names = ("a b", "c", "d #2", "home/e", "home/f", "g h", "sub/i")
    paths = [str(quick.video(folder / f"{name}.mp4", 0)) for name in names]
    (folder / "list.txt").write_text(
        f'# mine\n"{folder}/a b.mp4"\nc.mp4  # my note\nd #2.mp4\n~/e.mp4\n$HOME/f.mp4\nfile://{folder}/g%20h.mp4\nsub\\i.mp4\n'
    )

    assert [entry.uri for entry in sources.entries(str(folder / "list.txt"))] == paths


def test_text_list_rejects_an_absolute_windows_path(folder: Path) -> None:
    (folder / "list.txt").write_text("C:\\videos\\a.mp4\n")
    with pytest.raises(InputError, match=r"line 1: .* is a Windows path"):
        sources.entries(str(folder / "list.txt"))


def test_a_table_that_excel_saved_as_text_is_a_table(folder: Path) -> None:
    (folder / "list.txt").write_bytes("Path\tCaption\r\na.mp4\tA man walks\r\nb.mp4\tTwo dogs\r\n".encode("utf-16"))
    assert captions(folder / "list.txt") == BOTH


def test_a_spreadsheet_is_refused_with_advice(folder: Path) -> None:
    (folder / "list.xlsx").write_bytes(b"PK\x03\x04")
    with pytest.raises(InputError, match="save the sheet as CSV"):
        captions(folder / "list.xlsx")


def test_oversized_or_binary_caption_files_are_ignored_with_one_warning(
    folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Folders with transcripts beside their videos were a source before texts were read."""
    (folder / "a.txt").write_text("word " * 28_000)
    (folder / "b.txt").write_bytes(b"\0\1\2")
    assert captions(folder) == captions(folder) == {"a.mp4": "", "b.mp4": ""}
    (message,) = capsys.readouterr().err.splitlines()
    assert "such files are not used as captions" in message


def test_a_list_without_a_usable_row_is_refused_before_anything_is_written(folder: Path) -> None:
    rows = [f"{number}.mp4,A man\n" for number in range(1500)]
    (folder / "list.csv").write_text("path,caption\n" + "".join(rows) + "a.mp4,A man, walking\n")
    with pytest.raises(InputError, match=r"list\.csv: no file was found for 1,?500 rows"):
        run_annotate(folder / "list.csv", folder / "out")
    assert not (folder / "out").exists()
