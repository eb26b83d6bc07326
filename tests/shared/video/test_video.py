"""Seeking gives the same pixels as a full decode in every format, and damaged files are reported clearly."""

import gc
import os
import re
import sys
from collections.abc import Callable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import pytest

from tests.support import videos
from worldreel.shared import files, video
from worldreel.shared.errors import InputError
from worldreel.shared.video import avi_chunks, decoding, decord_reader

COUNT = 72
H264 = {"preset": "veryfast", "g": "20", "bf": "3"}
VP9 = {"deadline": "realtime", "cpu-used": "8", "g": "20"}
RANDOM_MS = np.cumsum(np.random.default_rng(0).integers(15, 90, COUNT)).tolist()

KINDS: dict[str, dict] = {
    "h264_b_frames.mp4": {"options": H264},
    "h264_b_frames.mkv": {"options": H264},
    "open_gop.mp4": {"options": {**H264, "x264-params": "open-gop=1:keyint=20:scenecut=0:bframes=3"}},
    "hevc.mp4": {
        "codec": "libx265",
        "options": {"preset": "ultrafast", "x265-params": "log-level=none:keyint=20:pools=none"},
    },
    "vp9.webm": {"codec": "libvpx-vp9", "options": VP9},
    "av1.mp4": {"codec": "libsvtav1", "options": {"preset": "12", "g": "20", "crf": "20", "svtav1-params": "lp=1"}},
    "variable_rate.mp4": {"options": H264, "times_ms": RANDOM_MS},
    "ntsc.mp4": {"options": H264, "fps": Fraction(24000, 1001)},
    "odd_444.mp4": {"options": H264, "pixel_format": "yuv444p", "size": (63, 97)},
    "ten_bit.mp4": {"options": H264, "pixel_format": "yuv420p10le"},
    "stream.ts": {"options": H264},
    "program.mpg": {"codec": "mpeg2video", "container": "vob", "fps": 25, "options": {"g": "15", "bf": "2"}},
    "mpeg4.avi": {"codec": "mpeg4", "options": {"b": "2M", "g": "20"}},
    "mpeg4_b_frames.avi": {"codec": "mpeg4", "options": {"b": "2M", "g": "20", "bf": "2"}},
    "msmpeg4.avi": {"codec": "msmpeg4", "options": {"g": "20"}},
    "bare.h264": {"options": H264},
}

Write = Callable[..., Path]


@pytest.fixture
def write(tmp_path: Path) -> Write:
    """Returns a function that encodes a video of numbered frames, in the format that `KINDS` gives for its name."""

    def write(name: str, **changes: object) -> Path:
        options = {**(KINDS | {"h264_b_frames.avi": {"options": H264}})[name], **changes}
        if options.get("codec") not in (None, *av.codecs_available):
            pytest.skip(f"this build of PyAV has no encoder {options['codec']}")
        height, width = options.pop("size", (64, 96))
        videos.write(tmp_path / name, videos.numbered(options.pop("count", COUNT), height, width), **options)
        return tmp_path / name

    return write


def whole_decode(path: Path) -> np.ndarray:
    """Decodes all frames with plain PyAV, as a reference: without seeking, strict error checks or rotation."""
    with av.open(str(path)) as container:
        return np.stack([frame.to_ndarray(format="rgb24") for frame in container.decode(video=0)])


def identify_frame(rgb: np.ndarray) -> int:
    """Returns the number of a test frame, which is encoded in the color of a patch."""
    height, width = rgb.shape[:2]
    color = rgb[height // 4 + 4 : height // 2 - 4, width // 4 + 4 : width // 2 - 4].mean((0, 1))
    return int(np.argmin([np.abs(videos.color(number) - color).max() for number in range(COUNT)]))


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_seeking_gives_the_same_pixels_as_a_full_decode_in_every_format(kind: str, write: Write) -> None:
    path = write(kind)
    truth = whole_decode(path)
    assert len(truth) == COUNT
    assert [identify_frame(rgb) for rgb in truth] == list(range(COUNT)), "the file does not show what was written"

    probed = video.probe(str(path))
    probed = video.scan(probed, lambda _: None)
    assert (probed.num_frames, probed.height, probed.width) == truth.shape[:3]
    assert (probed.unused, probed.sequential) == ("", kind == "bare.h264")

    for wanted in ([0], [19, 20, 21], [37, 45, 38, 38], [COUNT - 1], list(range(5, 50, 4))):
        assert np.array_equal(video.read(probed, np.array(wanted)), truth[wanted])

    decoded = list(video.frames(probed))
    assert [number for number, _ in decoded] == list(range(COUNT))
    assert np.array_equal(np.stack([rgb for _, rgb in decoded]), truth)


def test_reading_late_frames_seeks_instead_of_decoding_from_the_start(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The keyframes are 0, 20, 40 and 60."""
    probed = video.probe(str(write("h264_b_frames.mp4")))
    decoded: list[int] = []
    take_exactly = decoding._take_exactly

    def counting(frames: Iterator[av.VideoFrame], *more: Any) -> bool:
        return take_exactly((decoded.append(frame.pts) or frame for frame in frames), *more)

    monkeypatch.setattr(decoding, "_take_exactly", counting)
    video.read(probed, np.array([65, 66]))
    assert 2 <= len(decoded) <= 27


def test_reading_every_fourth_frame_skips_the_frames_that_no_other_depends_on(
    write: Write, monkeypatch: pytest.MonkeyPatch
) -> None:
    probed = video.probe(str(write("h264_b_frames.mp4")))
    expected = [rgb for number, rgb in video.frames(probed) if number % 4 == 1][:10]
    decoded = []
    decode = decoding._decode_skipping_damage
    monkeypatch.setattr(decoding, "_decode_skipping_damage", lambda *a: (decoded.append(f) or f for f in decode(*a)))

    assert np.array_equal(video.read(probed, np.arange(1, 40, 4)), expected)
    assert len(decoded) < 30


def test_probe_reports_the_encoded_frame_rates_and_timestamps(write: Write) -> None:
    assert video.probe(str(write("h264_b_frames.mp4"))).fps == 24
    assert video.probe(str(write("ntsc.mp4"))).fps == pytest.approx(24000 / 1001)
    assert video.probe(str(write("vp9.webm"))).fps == 24, "milliseconds in webm must not make 24 frames/s 23.98"
    varying = video.probe(str(write("variable_rate.mp4")))
    assert varying.seconds * 1000 == pytest.approx(np.array(RANDOM_MS) - RANDOM_MS[0], abs=0.1)


@pytest.mark.parametrize("matrix", [(0, 1, -1, 0), (-1, 0, 0, -1), (0, -1, 1, 0)])
def test_frames_and_thumbnails_follow_the_rotation_metadata(
    write: Write, matrix: tuple[float, float, float, float]
) -> None:
    path = write("h264_b_frames.mp4")
    videos.turn(path, matrix)
    capture = cv2.VideoCapture(str(path))
    truth = np.stack([capture.read()[1][..., ::-1] for _ in range(COUNT)])
    capture.release()

    probed = video.probe(str(path))
    assert (probed.height, probed.width) == truth.shape[1:3]
    wanted = np.array([0, 33, 34, COUNT - 1])
    assert np.array_equal(video.read(probed, wanted), truth[wanted])

    thumbnails: list[video.Thumbnail] = []
    video.scan(probed, thumbnails.append)
    gray = cv2.cvtColor(truth[33], cv2.COLOR_RGB2GRAY).astype(float)
    assert np.abs(thumbnails[33].luma - (16 + gray * 219 / 255)).mean() < 3, "the thumbnails are rotated differently"


@pytest.mark.parametrize(
    ("matrix", "seen"),
    [
        ((-1, 0, 0, 1), lambda rgb: rgb[:, ::-1]),
        ((1, 0, 0, -1), lambda rgb: rgb[::-1]),
        ((0, 1, 1, 0), lambda rgb: rgb.transpose(1, 0, 2)),
        ((0, -1, -1, 0), lambda rgb: rgb[::-1, ::-1].transpose(1, 0, 2)),
    ],
)
def test_frames_and_thumbnails_follow_a_mirroring_display_matrix(
    write: Write, matrix: tuple[int, int, int, int], seen: Callable[[np.ndarray], np.ndarray]
) -> None:
    path = write("h264_b_frames.mp4", count=3)
    truth = seen(whole_decode(path)[1])
    videos.turn(path, matrix)

    probed = video.probe(str(path))
    thumbnails = []
    video.scan(probed, thumbnails.append)

    assert np.array_equal(video.read(probed, np.array([1]))[0], truth)
    assert np.abs(thumbnails[1].luma - (16 + cv2.cvtColor(truth, cv2.COLOR_RGB2GRAY) * (219 / 255))).mean() < 3


def test_rotation_that_is_no_multiple_of_90_degrees_is_rejected(write: Write) -> None:
    path = write("h264_b_frames.mp4", count=3)
    videos.turn(path, (0.7071, 0.7071, -0.7071, 0.7071))
    with pytest.raises(InputError, match="rotation of -45 degrees"):
        video.probe(str(path))


def test_frames_outside_an_mp4_edit_list_are_skipped(write: Write) -> None:
    path = write("h264_b_frames.mp4")
    videos.edit(path, skip_seconds=1.0, show_seconds=1.5)
    probed = video.scan(video.probe(str(path)), lambda _: None)
    assert (probed.num_frames, probed.unused, probed.sequential) == (36, "", False)
    assert [identify_frame(rgb) for rgb in video.read(probed, np.arange(36))] == list(range(24, 60))
    assert identify_frame(video.read(probed, np.array([17]))[0]) == 41


def test_probe_reports_the_pixel_aspect_ratio(write: Write) -> None:
    assert video.probe(str(write("h264_b_frames.mp4", pixel_aspect=Fraction(4, 3)))).pixel_aspect == pytest.approx(
        4 / 3
    )


def test_video_with_a_corrupted_second_half_is_shortened_and_the_loss_reported(write: Write) -> None:
    path = write("h264_b_frames.mp4", container_options={"movflags": "faststart"})
    videos.flip_bits(path, every=100, start=0.5, end=0.95)

    probed = video.scan(video.probe(str(path)), lambda _: None)

    assert " of 3.00 s: " in probed.unused
    assert 0 < probed.num_frames < COUNT
    assert len(list(video.frames(probed))) == probed.num_frames - len(probed.lost)
    with pytest.raises(InputError, match="has only the frames 0 to"):
        video.read(probed, np.array([probed.num_frames]))


def test_damage_in_the_middle_of_a_video_loses_only_the_frames_that_depend_on_it(write: Write) -> None:
    path = write("h264_b_frames.mp4", container_options={"movflags": "faststart"})
    truth = whole_decode(path)
    videos.blank(path, 0.5, 0.6)

    probed = video.scan(video.probe(str(path)), lambda _: None)
    kept = np.array([number for number, _ in video.frames(video.probe(str(path)))])

    assert sorted([*kept, *probed.lost]) == list(range(COUNT))
    assert {0, COUNT - 1} <= set(kept.tolist())
    assert 0 < len(probed.lost) <= 40, "key frames are 20 apart"
    assert re.fullmatch(rf"{(COUNT - len(kept)) / 24:.2f} of 3.00 s: damaged at frame \d+", probed.unused)

    # The other frames keep their numbers and their pixels.
    assert np.array_equal(np.stack([rgb for _, rgb in video.frames(probed)]), truth[kept])
    for wanted in (kept[:4], kept[-5:], kept[[0, -1]]):
        assert np.array_equal(video.read(probed, wanted), truth[wanted])
    with pytest.raises(InputError, match=f"frame {probed.lost[0]} is damaged"):
        video.read(probed, np.arange(COUNT))


def test_stream_that_starts_between_keyframes_is_read_from_the_next_keyframe(write: Write) -> None:
    path = write("stream.ts")
    truth = whole_decode(path)
    data = path.read_bytes()
    path.write_bytes(data[len(data) // 10 // 188 * 188 :])

    probed = video.scan(video.probe(str(path)), lambda _: None)
    assert probed.unused
    rgb = video.read(probed, np.arange(probed.num_frames))
    assert np.array_equal(rgb, truth[COUNT - len(rgb) :])
    assert len(rgb) == COUNT - 20, "key frames are 20 apart"


def test_open_gop_video_trimmed_by_stream_copy_is_not_reported_as_damaged(write: Write) -> None:
    """Its first frames are shown before its first keyframe, and depend on frames that were cut off."""
    path = write("open_gop.mp4")
    trimmed = path.with_name("trimmed.mkv")
    with av.open(str(path)) as whole, av.open(str(trimmed), "w") as out:
        stream = out.add_stream_from_template(whole.streams.video[0])
        start = None
        for packet in whole.demux(video=0):
            if start is None and packet.is_keyframe and packet.pts:
                start = packet.pts
            if start is not None and packet.pts is not None:
                packet.pts, packet.dts = packet.pts - start, packet.dts - start
                packet.stream = stream
                out.mux(packet)

    probed = video.scan(video.probe(str(trimmed)), lambda _: None)
    numbers = [identify_frame(rgb) for _, rgb in video.frames(probed)]

    assert probed.unused == ""
    assert len(numbers) >= 40
    assert numbers == list(range(COUNT - len(numbers), COUNT))
    assert [identify_frame(rgb) for rgb in video.read(probed, np.arange(30, 35))] == numbers[30:35]


def test_reading_a_damaged_video_raises_rather_than_returning_wrong_pixels(write: Write) -> None:
    path = write("h264_b_frames.mp4", container_options={"movflags": "faststart"})
    truth = whole_decode(path)
    videos.blank(path, 0.5, 0.6)
    probed = video.probe(str(path))

    num_wrong = 0
    for first in range(0, COUNT, 6):
        wanted = np.arange(first, first + 6)
        try:
            num_wrong += not np.array_equal(video.read(probed, wanted), truth[wanted])
        except ValueError:
            continue

    assert num_wrong == 0


@pytest.mark.parametrize(
    ("kind", "how"), [("h264_b_frames.mp4", {"container_options": {"movflags": "faststart"}}), ("vp9.webm", {})]
)
def test_scan_reports_the_missing_seconds_of_a_truncated_video(kind: str, how: dict, write: Write) -> None:
    path = write(kind, **how)
    assert video.scan(video.probe(str(path)), lambda _: None).unused == ""

    videos.cut_off(path, 0.6)
    probed = video.scan(video.probe(str(path)), lambda _: None)
    assert probed.unused.startswith(f"{(COUNT - probed.num_frames) / 24:.2f} of 3.00 s: ")
    assert 0 < probed.num_frames < COUNT


def test_probe_rejects_files_that_are_not_videos_with_the_reason(tmp_path: Path, write: Write) -> None:
    (tmp_path / "empty.mp4").touch()
    (tmp_path / "text.txt").write_text("hello\n" * 100)
    (tmp_path / "list.mp4").write_text("#EXTM3U\n#EXTINF:10,\nh264_b_frames.mp4\n")
    cv2.imwrite(str(tmp_path / "still.png"), np.zeros((64, 64, 3), np.uint8))
    os.rename(tmp_path / "still.png", tmp_path / "still.mp4")
    videos.write_audio(tmp_path / "sound.m4a")
    videos.cut_off(write("h264_b_frames.mp4"), 0.5)
    expected = {
        "empty.mp4": "is empty",
        "text.txt": "not a video container",
        "list.mp4": "not a video container",
        "still.mp4": "not a video container",
        "sound.m4a": "holds only audio",
        "h264_b_frames.mp4": "download was cut off",
        ".": "is a directory",
        "missing.mp4": "no such file",
    }

    for name, reason in expected.items():
        with pytest.raises(InputError, match=reason) as refusal:
            video.probe(str(tmp_path / name))
        assert str(refusal.value).startswith(str(tmp_path))
        assert "\n" not in str(refusal.value)


def test_video_that_declares_a_huge_frame_size_is_rejected(write: Write) -> None:
    path = write("msmpeg4.avi")
    videos.declare_size(path, 16, 70000)
    with pytest.raises(InputError, match="70000 x 16"):
        video.probe(str(path))

    videos.declare_size(path, 30000, 30000)
    with pytest.raises(InputError, match="can be decoded"):
        video.probe(str(path))


def test_reading_videos_leaks_no_file_descriptors(write: Write) -> None:
    path = write("h264_b_frames.mp4")
    gc.collect()  # otherwise the files of earlier tests may be closed in between
    before = len(os.listdir("/proc/self/fd")) if os.path.isdir("/proc/self/fd") else pytest.skip("no /proc here")

    for _ in range(3):
        probed = video.probe(str(path))
        video.read(probed, np.array([30]))
        next(iter(video.frames(probed)))

    assert len(os.listdir("/proc/self/fd")) == before


def test_video_identity_changes_only_if_the_content_changes(write: Write) -> None:
    path = write("h264_b_frames.mp4")
    first = video.probe(str(path)).identity
    path.write_bytes(path.read_bytes())  # not encoded anew: this encoder may give other bytes for the same frames
    assert video.probe(str(path)).identity == first
    assert video.probe(str(write("h264_b_frames.mp4", count=COUNT - 1))).identity != first


def test_thumbnails_have_the_timestamps_of_a_variable_rate_video(write: Write) -> None:
    thumbnails: list[video.Thumbnail] = []
    video.scan(video.probe(str(write("variable_rate.mp4"))), thumbnails.append)
    assert [thumbnail.number for thumbnail in thumbnails] == list(range(COUNT))
    shown_ms = [thumbnail.seconds * 1000 for thumbnail in thumbnails]
    assert shown_ms == pytest.approx([t - RANDOM_MS[0] for t in RANDOM_MS], abs=0.1)


@pytest.mark.parametrize(
    "how",
    [
        {},
        {"pixel_format": "yuv444p"},
        {"pixel_format": "yuvj420p"},
        {"pixel_format": "yuv420p10le"},
        {"color": 1},
        {"size": (480, 854)},
        {"size": (63, 97), "pixel_format": "yuv444p"},
    ],
)
def test_thumbnails_match_the_downscaled_frames_in_color_and_luminance(how: dict, write: Write) -> None:
    probed = video.probe(str(write("h264_b_frames.mp4", count=3, **how)))
    thumbnails = []
    video.scan(probed, thumbnails.append)

    for (_, rgb), thumbnail in zip(video.frames(probed), thumbnails):
        assert thumbnail.luma.size <= video.SCAN_PIXELS * 1.25
        assert thumbnail.luminance == pytest.approx(rgb.reshape(-1, 3).mean(0) @ (0.2126, 0.7152, 0.0722), abs=1.5)
        height, width = thumbnail.bgr.shape[:2]
        expected = cv2.resize(rgb, (width, height), interpolation=cv2.INTER_AREA)[..., ::-1].astype(float)
        assert np.abs(thumbnail.bgr - expected).mean() < 6
        gray = cv2.resize(rgb, thumbnail.luma.shape[::-1], interpolation=cv2.INTER_AREA) @ (0.299, 0.587, 0.114)
        assert np.abs(thumbnail.luma - (16 + gray * 219 / 255)).mean() < 3


def test_a_video_in_a_bucket_reads_like_a_local_one(bucket: str, write: Write) -> None:
    path = write("h264_b_frames.mp4")
    uri = f"{bucket}/clips/a.mp4"
    files.write_whole(uri, path.read_bytes())
    wanted = np.array([40, 41, 7])

    remote = video.probe(uri)
    local = video.probe(str(path))

    assert (remote.num_frames, remote.fps) == (local.num_frames, local.fps)
    assert np.array_equal(video.read(remote, wanted), video.read(local, wanted))
    with pytest.raises(InputError, match="missing"):
        video.probe(f"{bucket}/missing.mp4")


EXACT_WITH_DECORD = (
    "h264_b_frames.mp4",
    "h264_b_frames.mkv",
    "vp9.webm",
    "variable_rate.mp4",
    "odd_444.mp4",
    "msmpeg4.avi",
)
INEXACT_WITH_DECORD = ("open_gop.mp4", "stream.ts", "bare.h264", "av1.mp4")


def probe_for_decord(uri: object) -> video.Video:
    pytest.importorskip("decord", reason="decord is not installed (it has wheels for Linux on x86-64 only)")
    return video.probe(str(uri), decoder="decord")


def assert_same_frames_as_pyav(path: Path) -> None:
    wanted = np.array([20, 21, 3])
    assert np.array_equal(video.read(probe_for_decord(path), wanted), video.read(video.probe(str(path)), wanted))


@pytest.mark.parametrize("kind", EXACT_WITH_DECORD)
def test_decord_reads_the_same_pixels_as_pyav(kind: str, write: Write) -> None:
    path = write(kind)
    wanted = np.array([50, 51, 52, 3, 30, 30, 21, 20, 19, 70])
    assert np.array_equal(decord_reader.read(probe_for_decord(path), wanted, None), whole_decode(path)[wanted])


@pytest.mark.parametrize("kind", INEXACT_WITH_DECORD)
def test_pyav_reads_the_formats_in_which_decord_is_not_exact(kind: str, write: Write) -> None:
    assert_same_frames_as_pyav(write(kind))


def test_pyav_replaces_decord_where_an_edit_list_hides_frames(write: Write) -> None:
    videos.edit(path := write("h264_b_frames.mp4"), skip_seconds=1.0, show_seconds=1.5)
    assert_same_frames_as_pyav(path)


@pytest.mark.parametrize("container", ["mp4", "mkv"])
def test_decord_gives_upright_frames(container: str, write: Write, tmp_path: Path) -> None:
    videos.turn(turned := write("h264_b_frames.mp4"), (-1, 0, 0, -1))
    with av.open(turned) as source, av.open(path := tmp_path / f"copy.{container}", "w") as copy:
        stream = copy.add_stream_from_template(source.streams.video[0])
        for packet in filter(lambda packet: packet.size, source.demux(video=0)):
            packet.stream = stream
            copy.mux(packet)

    assert video.probe(str(path)).rotation == 180
    assert_same_frames_as_pyav(path)


def test_decord_does_not_choose_among_tracks(tmp_path: Path) -> None:
    small, large = (np.full((24, side, side, 3), 2 * side, np.uint8) for side in (32, 64))
    videos.write_tracks(path := tmp_path / "a.mkv", small, large)

    assert probe_for_decord(path).decoder == "pyav"


def test_decord_does_not_fetch_a_remote_video(write: Write, bucket: str) -> None:
    files.write_whole(uri := f"{bucket}/a.mp4", write("h264_b_frames.mp4").read_bytes())
    assert decord_reader.read(probe_for_decord(uri), np.arange(4), None) is None


@pytest.mark.parametrize("first_ms", [520, 60_000])
@pytest.mark.parametrize("name", ["a.mkv", "a.flv", "a.mp4", "a.ts", "a.wmv"])
def test_late_start_is_no_damage_but_a_missing_end_is(name: str, first_ms: int, tmp_path: Path) -> None:
    images = np.random.default_rng(0).integers(0, 255, (50, 32, 32, 3), np.uint8)
    options = {"times_ms": range(first_ms, first_ms + 2000, 40), "fps": 25, "options": {"bf": "0"}}
    codec = "wmv2" if name == "a.wmv" else "libx264"
    probed = video.probe(videos.write(path := tmp_path / name, images, codec=codec, **options))
    assert probed.stated_seconds == pytest.approx(2.0, abs=0.05)

    if name in ("a.mkv", "a.flv"):  # the others state no duration once their end is cut off
        path.write_bytes(path.read_bytes()[: path.stat().st_size // 2])
        probed = video.probe(str(path))
        assert probed.duration < 1.2
        assert probed.stated_seconds == pytest.approx(2.0, abs=0.05)


def test_missing_decord_error_says_how_to_install_it(write: Write, monkeypatch: pytest.MonkeyPatch) -> None:
    probed = video.probe(str(write("h264_b_frames.mp4")), decoder="decord")
    monkeypatch.setitem(sys.modules, "decord", None)
    with pytest.raises(InputError, match="pip install decord"):
        video.read(probed, np.arange(4))


@pytest.mark.parametrize("kind", ["h264_b_frames.mp4", "vp9.webm", "stream.ts", "msmpeg4.avi"])
def test_fuzzed_videos_give_frames_of_the_right_size_or_a_one_line_error(kind: str, write: Write) -> None:
    original = write(kind, count=24)
    data = original.read_bytes()
    mutant = original.with_name(f"mutant{original.suffix}")
    rng = np.random.default_rng(3)

    outcomes: list[str] = []
    for _ in range(25):
        mutated = bytearray(data)
        for position in rng.integers(len(data), size=rng.integers(1, 9)):
            mutated[position] ^= 1 << int(rng.integers(8))
        mutant.write_bytes(mutated[: int(len(data) * rng.choice((1.0, rng.uniform(0.05, 1))))])
        try:
            probed = video.scan(video.probe(str(mutant)), lambda _: None)
            rgb = video.read(probed, np.arange(probed.num_frames)[-8:])
            outcomes.append(probed.unused or ("whole" if rgb.shape[1:] == (probed.height, probed.width, 3) else "torn"))
        except ValueError as refusal:
            outcomes.append(str(refusal))

    assert "torn" not in outcomes
    assert not any("\n" in outcome for outcome in outcomes)
    assert len(set(outcomes)) > 3, "the mutations are not felt"


@pytest.fixture(params=["avi", "mkv"])
def with_decoding_times(request: pytest.FixtureRequest, tmp_path: Path) -> video.Video:
    """H.264 with B-frames in an AVI, which stores no presentation times, or copied from there into another format."""
    options = {"x264-params": "bframes=3:b-adapt=0:keyint=24"}
    avi = videos.write(tmp_path / "a.avi", videos.numbered(48), options=options)
    if request.param == "avi":
        return video.probe(avi)

    with av.open(avi) as source, av.open(str(tmp_path / "a.mkv"), "w") as copy:
        stream = copy.add_stream_from_template(source.streams.video[0])
        for packet in source.demux():
            if packet.size:
                packet.stream = stream
                copy.mux(packet)
    return video.probe(str(tmp_path / "a.mkv"))


def test_reads_are_right_although_timestamps_are_in_decoding_order(with_decoding_times: video.Video) -> None:
    for first in (0, 1, 2, 3, 22, 25):
        for wanted in ([first], [first, first + 1], [first, first + 4]):
            assert [identify_frame(rgb) for rgb in video.read(with_decoding_times, np.array(wanted))] == wanted


def test_scan_of_a_range_is_complete_although_timestamps_are_in_decoding_order(
    with_decoding_times: video.Video,
) -> None:
    of_whole: list[video.Thumbnail] = []
    of_range: list[video.Thumbnail] = []
    video.scan(with_decoding_times, of_whole.append)

    assert video.scan_range(with_decoding_times, range(10, 40), of_range.append).unused == ""
    assert [thumbnail.number for thumbnail in of_range] == list(range(10, 40))
    for thumbnail in of_range:
        differences = [np.abs(thumbnail.luma.astype(int) - other.luma).mean() for other in of_whole]
        assert np.argmin(differences) == thumbnail.number


def destroy_packet(intact: video.Video, index: int) -> video.Video:
    with av.open(intact.uri) as container:
        packet = [bytes(packet) for packet in container.demux()][index]
    path = Path(intact.uri)
    path.write_bytes(path.read_bytes().replace(packet, b"\xff" * len(packet)))
    return video.probe(str(path))


@pytest.fixture
def damaged_with_decoding_times(with_decoding_times: video.Video) -> video.Video:
    """The same video with one destroyed packet, which takes the frames from 12 up to the keyframe 24 with it."""
    return destroy_packet(with_decoding_times, 14)


def test_frames_after_damage_are_refused_if_timestamps_are_in_decoding_order(
    damaged_with_decoding_times: video.Video,
) -> None:
    assert identify_frame(video.read(damaged_with_decoding_times, np.array([11]))[0]) == 11
    with pytest.raises(InputError, match="encode the video again"):
        video.read(damaged_with_decoding_times, np.array([21]))
    with pytest.raises(InputError, match="encode the video again"):
        video.scan_range(damaged_with_decoding_times, range(21, 30), lambda thumbnail: None)


def test_scan_of_a_range_ends_at_damage_if_timestamps_are_in_decoding_order(
    damaged_with_decoding_times: video.Video,
) -> None:
    of_range: list[video.Thumbnail] = []

    partly_scanned = video.scan_range(damaged_with_decoding_times, range(2, 30), of_range.append)

    assert [thumbnail.number for thumbnail in of_range] == list(range(2, 12))
    assert "encode the video again" in partly_scanned.unused


def test_scan_ends_at_damage_if_timestamps_are_in_decoding_order(damaged_with_decoding_times: video.Video) -> None:
    scanned = video.scan(damaged_with_decoding_times, lambda thumbnail: None)

    assert [identify_frame(rgb) for _, rgb in video.frames(scanned)] == list(range(12))
    assert re.fullmatch(r"1\.5\d of 2\.0\d s: damaged at frame 12; .* encode the video again", scanned.unused)


def test_scan_of_a_raw_stream_ends_at_damage(write: Write) -> None:
    path = write("bare.h264")
    with av.open(str(path)) as container:
        packet = [bytes(packet) for packet in container.demux()][30]
    path.write_bytes(path.read_bytes().replace(packet, packet[:6] + bytes(len(packet) - 6)))

    scanned = video.scan(video.probe(str(path)), lambda thumbnail: None)

    assert 20 <= scanned.num_frames <= 30
    assert [identify_frame(rgb) for _, rgb in video.frames(scanned)] == list(range(scanned.num_frames))
    assert "encode the video again" in scanned.unused


@pytest.mark.parametrize(("codec", "container_format"), [("mpeg2video", "mpeg2video"), ("mpeg4", "m4v")])
def test_timestamps_that_are_made_up_for_a_raw_stream_locate_no_damage(
    tmp_path: Path, codec: str, container_format: str
) -> None:
    path = tmp_path / "raw"
    with av.open(str(path), "w", format=container_format) as container:
        stream = container.add_stream(codec, rate=24, height=64, width=96)
        for number in range(40):
            container.mux(stream.encode(av.VideoFrame.from_ndarray(videos.pattern(number, 64, 96), format="rgb24")))
        container.mux(stream.encode())
    assert video.scan_range(video.probe(str(path)), range(25, 40), lambda thumbnail: None).unused == ""

    with av.open(str(path)) as container:
        middles = [packet.pos + packet.size // 2 for packet in container.demux() if packet.pos is not None]
    data = path.read_bytes()
    path.write_bytes(data[: middles[14]] + bytes(middles[19] - middles[14]) + data[middles[19] :])
    probed = video.probe(str(path))

    assert [identify_frame(rgb) for _, rgb in video.frames(probed)] in (list(range(13)), list(range(14)))
    with pytest.raises(InputError, match="encode the video again"):
        video.scan_range(probed, range(25, 30), lambda thumbnail: None)


def test_nothing_is_read_if_the_first_chunks_of_an_avi_are_lost(write: Write) -> None:
    path = write("mpeg4.avi")
    videos.blank_chunks(path, 0, 8)

    with pytest.raises(InputError, match="encode the video again"):
        video.scan(video.probe(str(path)), lambda thumbnail: None)


@pytest.mark.parametrize("kind", ["h264_b_frames.avi", "mpeg4.avi", "mpeg4_b_frames.avi"])
@pytest.mark.parametrize("num_lost", [1, 8])
def test_nothing_is_read_after_lost_chunks_of_an_avi(write: Write, kind: str, num_lost: int) -> None:
    path = write(kind)
    videos.blank_chunks(path, 14, 14 + num_lost)
    probed = video.probe(str(path))
    of_range: list[video.Thumbnail] = []

    scanned = video.scan(probed, lambda thumbnail: None)
    partly_scanned = video.scan_range(probed, range(5, 50), of_range.append)

    assert 12 <= scanned.num_frames <= 14
    assert [identify_frame(rgb) for _, rgb in video.frames(probed)] == list(range(scanned.num_frames))
    assert [thumbnail.number for thumbnail in of_range] == list(range(5, scanned.num_frames))
    assert "encode the video again" in scanned.unused
    assert "encode the video again" in partly_scanned.unused
    with pytest.raises(InputError, match="encode the video again"):
        video.read(probed, np.array([45]))
    with pytest.raises(InputError, match="encode the video again"):
        video.scan_range(probed, range(45, 50), of_range.append)


def test_avi_with_dropped_frames_is_read_whole(tmp_path: Path) -> None:
    """AVI stores an empty chunk for each dropped frame, so its header states more frames than it has."""
    path = tmp_path / "a.avi"
    with av.open(str(path), "w") as container:
        stream = container.add_stream("mpeg4", rate=24, height=64, width=96)
        for number in (*range(10), *range(15, 30)):
            frame = av.VideoFrame.from_ndarray(videos.pattern(number, 64, 96), format="rgb24")
            frame.pts = number
            container.mux(stream.encode(frame))

    scanned = video.scan(video.probe(str(path)), lambda thumbnail: None)

    assert [identify_frame(rgb) for _, rgb in video.frames(scanned)] == [*range(10), *range(15, 30)]


def test_lost_chunks_are_found_in_a_further_part_of_a_large_avi(tmp_path: Path) -> None:
    """Beyond a gigabyte, OpenDML goes on in another RIFF chunk."""
    chunk = b"00dc\3\0\0\0abc\0"
    start = b"RIFF\x34\0\0\0AVIXLIST\x28\0\0\0movi"
    path = tmp_path / "a.avi"
    offsets = [32, 44, 56, 92, 116]

    for middle, count in ((b"JUNK\4\0\0\0abcd", 5), (bytes(12), 4)):
        path.write_bytes(start + 3 * chunk + start + chunk + middle + chunk)
        assert avi_chunks.count_before_hole(str(path), offsets) == count


def test_truncated_avi_is_read_up_to_its_end(write: Write) -> None:
    path = write("mpeg4.avi")
    with av.open(str(path)) as container:
        end = [packet.pos for packet in container.demux()][50] - 8
    path.write_bytes(path.read_bytes()[:end])

    assert video.scan(video.probe(str(path)), lambda thumbnail: None).num_frames == 50


def test_frames_before_the_first_keyframe_are_counted_if_timestamps_are_in_decoding_order(
    with_decoding_times: video.Video, tmp_path: Path
) -> None:
    num_dropped = 9
    with av.open(with_decoding_times.uri) as source, av.open(str(tmp_path / "late.mkv"), "w") as copy:
        stream = copy.add_stream_from_template(source.streams.video[0])
        for packet in [packet for packet in source.demux() if packet.size][num_dropped:]:
            packet.stream = stream
            copy.mux(packet)
    probed = video.probe(str(tmp_path / "late.mkv"))
    of_range: list[video.Thumbnail] = []

    video.scan_range(probed, range(10, 30), of_range.append)

    assert [thumbnail.number for thumbnail in of_range] == list(range(24 - num_dropped, 30))
    assert identify_frame(video.read(probed, np.array([20]))[0]) == 20 + num_dropped
    with pytest.raises(InputError, match="before the first keyframe"):
        video.read(probed, np.array([3, 20]))


@pytest.mark.parametrize("name", ["h264_b_frames.mp4", "mpeg4_b_frames.avi"])
def test_video_with_b_frames_and_presentation_times_is_seekable(name: str, write: Write) -> None:
    assert video.probe(str(write(name))).is_seekable
