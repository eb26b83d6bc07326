"""Listing the videos of each kind of source, and recording them in the manifest."""

import shutil
import subprocess
import sys
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.miniatures import capture
from worldreel.pipelines import sources
from worldreel.pipelines.dataset import manifest
from worldreel.pipelines.dataset.manifest import LabelingSetup, Manifest
from worldreel.shared import files, output
from worldreel.shared.errors import InputError
from worldreel.shared.output import kinds


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    for name in ("b.mp4", "a.MOV", "deep/c.webm", "notes.txt", ".hidden.mp4"):
        (tmp_path / "in" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "in" / name).write_bytes(b"x")
    return tmp_path / "in"


def _names(source: str, root: Path) -> list[str]:
    return [entry.uri.removeprefix(f"{root}/") for entry in sources.entries(source)]


def test_source_can_be_a_folder_a_file_or_a_glob(folder: Path) -> None:
    assert _names(str(folder), folder) == ["a.MOV", "b.mp4", "deep/c.webm"]
    assert _names(f"file://{folder}", folder) == ["a.MOV", "b.mp4", "deep/c.webm"]
    assert _names(str(folder / "b.mp4"), folder) == ["b.mp4"]
    assert _names(f"{folder}/*.mp4", folder) == ["b.mp4"]
    assert _names(f"{folder}/**", folder) == ["a.MOV", "b.mp4", "deep/c.webm"]


def test_txt_csv_and_parquet_video_lists_keep_their_order_captions_and_licences(folder: Path) -> None:
    (folder / "list.txt").write_text("# mine\n\nb.mp4\ndeep/c.webm\n")
    assert _names(f"{folder}/list.txt", folder) == ["b.mp4", "deep/c.webm"]

    (folder / "list.csv").write_text(f'path,caption,license\nb.mp4,"a, b",CC0\n{folder}/a.MOV,,\n')
    rows = list(sources.entries(f"{folder}/list.csv"))
    assert rows == [
        sources.Entry(uri=f"{folder}/b.mp4", caption="a, b", licence="CC0"),
        sources.Entry(uri=f"{folder}/a.MOV"),
    ]

    pq.write_table(
        pa.table({"uri": ["b.mp4"], "caption": ["c"], "licence": ["MIT"], "other": [1]}), folder / "list.parquet"
    )
    assert list(sources.entries(f"{folder}/list.parquet")) == [
        sources.Entry(uri=f"{folder}/b.mp4", caption="c", licence="MIT")
    ]


def test_score_columns_of_a_parquet_list_are_read_without_null_and_nan_values(folder: Path) -> None:
    """A score column has a known name, such as `aesthetic`, or the prefix `score.`."""
    table = pa.table(
        {
            "uri": ["b.mp4", "deep/c.webm"],
            "aesthetic": pa.array([5.25, None], pa.float32()),
            "text_area": [0.25, float("nan")],
            "score.vlm_static": [1, 0],
            "unrelated": [7, 8],
        }
    )
    pq.write_table(table, folder / "list.parquet")

    first, second = sources.entries(f"{folder}/list.parquet")

    assert first.scores == {"aesthetic": 5.25, "text_area": 0.25, "vlm_static": 1.0}
    assert second.scores == {"vlm_static": 0.0}


def test_score_column_of_a_csv_list_is_read_without_empty_cells(folder: Path) -> None:
    (folder / "list.csv").write_text("path,clip_score\nb.mp4,0.31\na.MOV,\n")
    assert [entry.scores for entry in sources.entries(f"{folder}/list.csv")] == [{"clip_score": 0.31}, {}]


def test_non_numeric_score_is_rejected(folder: Path) -> None:
    (folder / "list.csv").write_text("path,clip_score\nb.mp4,good\n")
    with pytest.raises(InputError, match="column clip_score holds 'good', expected a number"):
        list(sources.entries(f"{folder}/list.csv"))


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("missing.mp4", None, "no such file or folder"),
        ("empty", "folder", "holds no video"),
        ("list.txt", "# nothing\n", "holds no video"),
        ("list.csv", "name\na\n", "expected a column that names the video"),
        ("list.parquet", "no parquet", "not a Parquet file"),
        ("x/*.mp4", None, "no such folder"),
    ],
)
def test_source_without_videos_is_rejected_with_a_one_line_error(
    tmp_path: Path, name: str, content: str | None, message: str
) -> None:
    if content == "folder":
        (tmp_path / name).mkdir()
    elif content is not None:
        (tmp_path / name).write_text(content)

    with pytest.raises(InputError, match=message) as refusal:
        sources.entries(str(tmp_path / name))
    assert "\n" not in str(refusal.value)


def test_source_in_a_bucket_can_be_a_folder_a_glob_or_a_list(bucket: str) -> None:
    for name in ("b.mp4", "a/x.mp4", "readme.md"):
        files.write_whole(f"{bucket}/in/{name}", b"x")
    assert [entry.uri for entry in sources.entries(f"{bucket}/in")] == [f"{bucket}/in/a/x.mp4", f"{bucket}/in/b.mp4"]
    assert [entry.uri for entry in sources.entries(f"{bucket}/in/*.mp4")] == [f"{bucket}/in/b.mp4"]
    files.write_whole(f"{bucket}/in/list.txt", b"b.mp4\n")
    assert [entry.uri for entry in sources.entries(f"{bucket}/in/list.txt")] == [f"{bucket}/in/b.mp4"]


def _manifest_batches(out: Path, source: Path, limit: int | None = None) -> list[tuple[str, list[str]]]:
    run = LabelingSetup(name="run", source=str(source), recipe={})
    listed = Manifest(str(out), run, lambda: sources.entries(str(source)), videos_per_shard=2, limit=limit)
    return [(batch.name, [Path(entry.uri).name for entry in batch.entries]) for batch in listed.batches()]


def test_manifest_keeps_existing_batches_and_appends_new_videos(folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    first = [("run-000000", ["a.MOV", "b.mp4"]), ("run-000001", ["c.webm"])]
    assert _manifest_batches(out, folder) == first
    (folder / "b.mp4").unlink()
    (folder / "aa.mp4").write_bytes(b"x")
    assert _manifest_batches(out, folder) == [*first, ("run-000002", ["aa.mp4"])]


def test_videos_are_listed_again_if_the_manifest_could_not_be_written(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(uri: str, content: bytes, **_: object) -> None:
        raise files.StorageError(f"{uri}: no space left")

    run = LabelingSetup(name="run", source=str(folder), recipe={})
    listed = Manifest(str(tmp_path / "out"), run, lambda: sources.entries(str(folder)), videos_per_shard=2)
    with monkeypatch.context() as full_disk:
        full_disk.setattr(files, "write_whole", refuse)
        with pytest.raises(files.StorageError):
            listed.extend()
    assert [len(batch.entries) for batch in listed.batches()] == [2, 1]


def test_a_video_listed_twice_is_taken_once(folder: Path, tmp_path: Path) -> None:
    (folder / "list.txt").write_text("b.mp4\na.MOV\nb.mp4\n")
    assert _manifest_batches(tmp_path / "out", folder / "list.txt") == [("run-000000", ["b.mp4", "a.MOV"])]


def test_video_limit_includes_videos_already_in_the_manifest(folder: Path, tmp_path: Path) -> None:
    out = tmp_path / "out"
    assert _manifest_batches(out, folder, limit=1) == [("run-000000", ["a.MOV"])]
    assert _manifest_batches(out, folder, limit=2) == [("run-000000", ["a.MOV"]), ("run-000001", ["b.mp4"])]


def test_long_manifest_is_split_into_several_files(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifest, "FILE_VIDEOS", 2)
    assert _manifest_batches(tmp_path / "out", folder) == [
        ("run-000000", ["a.MOV", "b.mp4"]),
        ("run-000001", ["c.webm"]),
    ]
    assert len(list((tmp_path / "out" / "manifest").iterdir())) == 2


def test_listing_skips_reports_runs_and_exports_of_earlier_releases_inside_the_source(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """These output folders have no `.worldreel` record, so they must be recognized by their file names."""
    worldreel_files = [
        "out/report/clips/a.mp4",
        "out/selection.parquet",
        "run/recipe.yaml",
        "run/events.jsonl",
        "run/p/1.mp4",
    ]
    worldreel_files += ["x/export.json", "x/exported/a.json", "x/rgb/a.mp4", "x/a/images/0.png", "x/a/images/1.png"]
    worldreel_files += ["one/transforms.json", "one/depth_exr/0.exr", "one/images/0.png", "one/images/1.png"]
    user_files = [
        "a.mp4",
        "other/export.json",
        "other/report/b.mp4",
        "out/c.mp4",
        "web/shards/0.parquet",
        "web/shards/d.mp4",
    ]
    for name in worldreel_files + user_files:
        files.write_whole(tmp_path / name, b"")

    for source in (tmp_path, tmp_path / "**/*.mp4"):
        listed = [entry.uri.removeprefix(f"{tmp_path}/") for entry in sources.entries(str(source))]
        assert listed == [name for name in user_files if name.endswith(".mp4")]
    stderr = capsys.readouterr().err
    assert f"({tmp_path}/x): holds an export, which worldreel wrote" in stderr
    assert f"({tmp_path}/one): holds the export of one clip" in stderr

    # An export is read if it is itself the source.
    assert f"{tmp_path}/x/rgb/a.mp4" in [entry.uri for entry in sources.entries(str(tmp_path / "x"))]


def test_listing_skips_every_kind_of_worldreel_output_folder(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for kind in set(kinds.ALL) - {kinds.CLIPS}:
        with output.write(tmp_path / kind.name, kind, working=["work"]):
            files.write_whole(tmp_path / kind.name / "work" / "a.mp4", b"")
    (tmp_path / "annotation" / "mine.mp4").touch()
    assert [entry.uri for entry in sources.entries(str(tmp_path))] == [f"{tmp_path}/annotation/mine.mp4"]
    assert capsys.readouterr().err.count("which worldreel wrote") == len(kinds.ALL) - 2


def test_video_both_in_a_folder_and_in_its_metadata_csv_is_counted_once(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in "abc":
        (tmp_path / f"{name}.mp4").touch()
    (tmp_path / "metadata.csv").write_text("file_name,caption\na.mp4,A dog\nb.mp4,A cat\n")

    sources.check(sources.Listing(str(tmp_path)), writes_captions=False)

    assert "2 captions for 3 videos" in capsys.readouterr().err


def test_listing_yields_a_capture_once_and_skips_a_plain_depth_folder(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    capture.write(tmp_path / "room")
    for name in ("rgb", "depth"):
        shutil.copytree(tmp_path / "room" / name, tmp_path / "walk" / name)
    listed = [(entry.uri, entry.dataset) for entry in sources.entries(str(tmp_path))]
    assert listed == [(f"{tmp_path}/room", "capture"), (f"{tmp_path}/walk/rgb", "video")]
    assert f"1 path left out ({tmp_path}/walk/depth): depth or mask images" in capsys.readouterr().err


@pytest.mark.slow
def test_a_listing_closes_quietly_after_a_forked_loader_worker_has_closed_its_copy(folder: Path) -> None:
    """Both processes share the position of the listing's temporary file, which was read only in part."""
    program = f"""
import gc, os
from worldreel.pipelines.sources import Listing

listing = Listing({str(folder)!r})
list(listing)
next(iter(listing))
if pid := os.fork():
    os.waitpid(pid, 0)
del listing
gc.collect()
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True)
    assert "Exception ignored" not in ended.stderr
