"""Time ranges, cameras, folders of frames and addresses: from a list to its clips."""

import re
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

import cv2
import numpy as np
import pytest

from tests.support import living, videos
from tests.support.command import worldreel
from tests.support.disturbances import panning
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines import sources
from worldreel.shared import files, shards, video
from worldreel.shared.errors import InputError
from worldreel.shared.files import buckets, web
from worldreel.shared.source_map import load_frames


def rows_of(out: Path, *columns: str) -> list[tuple]:
    return [tuple(row[name] for name in columns) for row in shards.read_index(str(out)).to_pylist()]


def entry_of(folder: Path, header: str, row: str) -> sources.Entry:
    (folder / "a.mp4").touch()
    (folder / "list.csv").write_text(f"video,{header}\na.mp4,{row}\n")
    (entry,) = sources.entries(str(folder / "list.csv"))
    return entry


@pytest.mark.slow
def test_list_rows_with_different_time_ranges_of_one_video_give_separately_captioned_clips(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    quick.video(tmp_path / "a.mp4", 0, frames=24)
    listed = tmp_path / "list.csv"
    out = tmp_path / "out"
    text = (
        "video,start,end,caption\na.mp4,0,1,one\na.mp4,0:01,2,two\na.mp4,1,24,rest\na.mp4,9,10,late\na.mp4,0,1,again\n"
    )
    listed.write_text(text)

    assert run_annotate(listed, out).videos == 4
    expected = [(0, "one"), (8, "two"), (8, "rest"), (13, "rest"), (18, "rest"), (None, "late")]
    assert rows_of(out, "first_frame", "caption") == expected
    assert len(set(rows_of(out, "clip_id"))) == 6
    assert rows_of(out, "unused")[2] == ("3.00 to 24 s: the list's end is after the video's",)
    assert "has no frame from 9 s to 10 s" in rows_of(out, "reason")[-1][0]
    assert "1 row left out, because an earlier row has the same video and time range" in capsys.readouterr().err

    # Correcting one row changes only its own clip.
    listed.write_text(text.replace("two", "second"))
    run_annotate(listed, out)
    assert [caption for (caption,) in rows_of(out, "caption")] == ["one", "second", "rest", "rest", "rest", "late"]
    assert "4 found, 3 cut into clips, 1 failed" in worldreel("status", out)


def test_video_with_a_time_range_in_metadata_csv_is_not_also_listed_whole(tmp_path: Path) -> None:
    for name in ("a.mp4", "b.mp4"):
        (tmp_path / name).touch()
    (tmp_path / "metadata.csv").write_text("file_name,start,end\na.mp4,1,2\n")

    assert [(Path(entry.uri).name, entry.end) for entry in sources.entries(str(tmp_path))] == [
        ("a.mp4", 2),
        ("b.mp4", None),
    ]


def test_scan_range_decodes_only_the_requested_frames_and_reports_only_damage_among_them(tmp_path: Path) -> None:
    path = tmp_path / "a.mp4"
    videos.write(path, panning(48), options={"g": "12", "x264-params": "scenecut=0"})
    whole = []
    part = []
    video.scan(video.probe(str(path)), whole.append)
    videos.blank(path, 0.4, 0.42)

    assert video.scan_range(video.probe(str(path)), range(38, 44), part.append).unused == ""
    assert "damaged" in video.scan_range(video.probe(str(path)), range(6, 30), part.append).unused
    assert [thumbnail.number for thumbnail in (part[0], part[5], part[6], part[-1])] == [38, 43, 6, 29]
    assert all(np.abs(thumbnail.luma.astype(int) - whole[thumbnail.number].luma).mean() < 2 for thumbnail in part)


@pytest.mark.parametrize(("cell", "seconds"), [("1.5", 1.5), ("1:02.5", 62.5), ('"01:00:02,250"', 3602.25), ("7 s", 7)])
def test_start_time_is_parsed_from_seconds_or_clock_notation(cell: str, seconds: float, tmp_path: Path) -> None:
    assert entry_of(tmp_path, "Start Time", cell).start == seconds


@pytest.mark.parametrize(
    ("header", "row", "camera"),
    [
        ("fov", "56.5°", {"fov": 56.5}),
        ("camera_model,fov", "iPhone 12,", {}),
        ("fx,cx,cy,k1,k2", "500,320,240,0,0", {"fx": 500, "cx": 320, "cy": 240}),
        ("fx,k1,p1", "500,-0.1,0.01", {"fx": 500, "model": "radial_tangential", "distortion": [-0.1, 0, 0.01]}),
        ("fx,distortion", '500,"[-0.1, 0.2]"', {"fx": 500, "model": "radial_tangential", "distortion": [-0.1, 0.2]}),
        ("fov,camera_model,k3", "190,OPENCV_FISHEYE,0.1", {"fov": 190, "model": "fisheye", "distortion": [0, 0, 0.1]}),
    ],
)
def test_intrinsics_and_distortion_are_parsed_from_csv_columns(
    header: str, row: str, camera: dict, tmp_path: Path
) -> None:
    assert entry_of(tmp_path, header, row).camera == camera


@pytest.mark.parametrize(
    ("header", "row", "message"),
    [
        ("start,end", "5,2", "expected 0 <= start < end"),
        ("start", "soon", "expected seconds or h:mm:ss"),
        ("fov", "1.05", "expected degrees"),
        ("fx", "0.8", "a value in pixels"),
        ("k1", "0.1", "without a focal length"),
        ("fx,camera_model", "500,omni", "expected pinhole, opencv or fisheye"),
        ("fx,camera_model,p1", "500,fisheye,0.1", "gives p1 for a fisheye"),
        ("fx,distortion", "500,strong", "expected the numbers k1 k2 p1"),
    ],
)
def test_invalid_time_or_camera_value_in_a_csv_is_rejected_with_its_line_number(
    header: str, row: str, message: str, tmp_path: Path
) -> None:
    with pytest.raises(InputError, match=f"list.csv, line 2: .*{message}"):
        entry_of(tmp_path, header, row)


def test_fov_from_the_video_list_sets_the_intrinsics_and_a_later_change_is_applied(tmp_path: Path) -> None:
    quick.video(tmp_path / "a.mp4", 0, frames=5)

    for fov, focal in ((90, 32), (60, 32 * 3**0.5)):
        (tmp_path / "list.csv").write_text(f"video,fov\na.mp4,{fov}\n")
        run_annotate(tmp_path / "list.csv", tmp_path / "out")
        (clip,) = shards.read_clips(str(tmp_path / "out"))
        assert clip.known_intrinsics == pytest.approx((focal, focal, 32, 24))


def test_generated_caption_is_overwritten_only_by_a_nonempty_caption_in_the_video_list(tmp_path: Path) -> None:
    quick.video(tmp_path / "a.mp4", 0, frames=5)
    listed = tmp_path / "list.csv"
    out = tmp_path / "out"
    listed.write_text("video,caption,licence\na.mp4,,\n")
    run_annotate(listed, out)
    ((clip_id, tar),) = rows_of(out, "clip_id", "shard")
    written = {"caption": "by a model", "caption_source": "model"}
    living.correct_index(out, tar.removesuffix(".tar"), {clip_id: written})

    for caption, expected in (("", ("by a model", "model", "MIT")), ("mine", ("mine", "", "MIT"))):
        listed.write_text(f"video,caption,licence\na.mp4,{caption},MIT\n")
        run_annotate(listed, out)
        assert rows_of(out, "caption", "caption_source", "licence") == [expected]


def write_frames(folder: Path, frames: np.ndarray, pattern: str = "frame_{}.png") -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for number, rgb in enumerate(frames, 7):
        cv2.imwrite(str(folder / pattern.format(number)), rgb[..., ::-1])


@pytest.mark.slow
def test_annotate_reads_a_folder_of_numbered_images_as_one_video(tmp_path: Path) -> None:
    frames = panning(5, 48, 64)
    write_frames(tmp_path / "in" / "walk", frames)
    write_frames(tmp_path / "in" / "videos", frames[:2], "{}.jpg")  # thumbnails
    quick.video(tmp_path / "in" / "videos" / "7.mp4", 0, frames=5)
    (tmp_path / "in" / "walk.txt").write_text("A walk")

    assert run_annotate(tmp_path / "in", tmp_path / "out").videos == 2
    (clip,) = (clip for clip in shards.read_clips(str(tmp_path / "out")) if clip.source.endswith("walk"))
    assert (clip.caption, clip.fps) == ("A walk", 24)
    assert np.array_equal(load_frames(clip), frames)

    # A list can set the folder's frame rate.
    (tmp_path / "list.csv").write_text("path,fps\nin/walk,5\n")
    run_annotate(tmp_path / "list.csv", tmp_path / "slow")
    assert rows_of(tmp_path / "slow", "status", "fps") == [("annotated", 5)]


def test_frame_folder_error_names_the_corrupt_image(tmp_path: Path) -> None:
    write_frames(tmp_path, panning(3, 48, 64))
    (tmp_path / "frame_8.png").write_bytes(b"")
    with pytest.raises(InputError, match=r"frame_8\.png: cannot be decoded"):
        list(video.frames(video.probe(str(tmp_path))))


def test_frame_folder_with_two_image_sequences_is_rejected(tmp_path: Path) -> None:
    write_frames(tmp_path, panning(3, 48, 64))
    write_frames(tmp_path, panning(3, 48, 64), "a_{}.png")
    with pytest.raises(InputError, match=r"holds images named a_\* and frame_\*"):
        video.probe(str(tmp_path))


class FlakyFileHandler(BaseHTTPRequestHandler):
    """Serves the files in `server.folder`, with range requests if `server.ranges` is set.

    `server.troubles` scripts the next responses: each is an HTTP status, or None to cut the response off halfway.
    """

    def do_GET(self) -> None:
        path = self.server.folder / unquote(self.path.partition("?")[0]).lstrip("/")
        trouble = self.server.troubles.pop(0) if self.server.troubles else 200
        if trouble not in (200, None) or not path.is_file():
            self.send_error(trouble if path.is_file() else 404)
            return
        data = path.read_bytes()
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", ""))
        self.send_response(206 if asked and self.server.ranges else 200)
        if asked and self.server.ranges:
            self.send_header("Content-Range", f"bytes {asked[1]}-{asked[2]}/{len(data)}")
            data = data[int(asked[1]) : int(asked[2]) + 1]
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data if trouble else data[: len(data) // 2])

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(params=[True, False], ids=["ranges", "whole files"])
def site(
    request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[ThreadingHTTPServer]:
    """Starts a local web server for `tmp_path`, once with and once without support for range requests."""
    monkeypatch.setattr(buckets, "FIRST_WAIT_SECONDS", 0.001)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), FlakyFileHandler) as server:
        server.folder = tmp_path
        server.ranges = request.param
        server.troubles = []
        server.address = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
    web.open_file.cache_clear()


@pytest.mark.slow
def test_annotate_reads_urls_despite_transient_errors_and_fails_only_the_dead_link(
    site: ThreadingHTTPServer, tmp_path: Path
) -> None:
    path = quick.video(tmp_path / "a café.mp4", 0, frames=5)
    (tmp_path / "list.csv").write_text(f"url\n{site.address}/a café.mp4?key=1\n{site.address}/gone.mp4\n", "utf-8")
    site.troubles += [503, 429, 200, None]

    run_annotate(tmp_path / "list.csv", tmp_path / "out")

    done, gone = rows_of(tmp_path / "out", "status", "reason")
    assert (done[0], gone[0]) == ("annotated", "failed")
    assert "gone.mp4: the server answers 404" in gone[1]
    (clip,) = shards.read_clips(str(tmp_path / "out"))
    assert np.array_equal(load_frames(clip), video.read(video.probe(str(path)), np.arange(5)))


def test_http_url_can_be_read_as_a_source_but_not_written(site: ThreadingHTTPServer, tmp_path: Path) -> None:
    (tmp_path / "a.mp4").write_bytes(b"video")
    (tmp_path / "list.csv").write_text("video\na.mp4\n")
    for name in ("list.csv", "a.mp4"):
        assert [entry.uri for entry in sources.entries(f"{site.address}/{name}")] == [f"{site.address}/a.mp4"]
    with pytest.raises(InputError, match="an address can only be read"):
        files.write_whole(f"{site.address}/out", b"")


def test_unavailable_server_raises_a_storage_error_instead_of_blaming_the_video(
    site: ThreadingHTTPServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    quick.video(tmp_path / "a.mp4", 0)
    monkeypatch.setattr(buckets, "patience_seconds", 0.0)
    site.troubles += [503, None] if not site.ranges else [503, 200, None]

    for _ in range(2):
        with pytest.raises(files.StorageError, match="the server is unavailable"):
            video.probe(f"{site.address}/a.mp4")
