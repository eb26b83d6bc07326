"""The lens that a file states reaches the labeling stages. Any warning that a test does not expect fails it."""

import math
import os
import shutil
from collections.abc import Iterable
from dataclasses import replace
from fractions import Fraction
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

import worldreel
from tests.support import command, lens_tags, videos
from tests.support.disturbances import panning
from worldreel.annotate import provenance
from worldreel.annotate.ingest import cut
from worldreel.annotate.ingest.cut import Cut, find_clips, load_clip
from worldreel.annotate.ingest.screen import Screen
from worldreel.annotate.ingest.video_options import KnownCamera
from worldreel.annotate.labels import Inputs, Labels
from worldreel.shared import files, video
from worldreel.shared.errors import NotFound, StorageError, UnreadInput
from worldreel.shared.files import reading
from worldreel.shared.source_map import load_frames
from worldreel.shared.video.lens_tags import PHOTO_SIGMA, VIDEO_SIGMA, read_photo, read_subtitles

CUT = Cut(frames=9, min_frames=9, fps=24, height=48, width=64)
FRAMES = panning(9, 96, 128)
PX_PER_MM = 80 / 43.27
"""The diagonal of a clip divided by that of 35 mm film."""
PHONE_PX_PER_MM = 1.1 * PX_PER_MM
DRONE_PX_PER_MM = 1.055 * PX_PER_MM


def cut_clips(source: Path | str, cut: Cut = CUT, **options: Any) -> list[Inputs]:
    spans = []
    find_clips(video.probe(str(source)), cut, Screen(), spans.extend, **options)
    return [Inputs.from_labels(load_clip(span, cut), Labels()) for span in spans if not span.reason]


def focal_px(source: Path | str, cut: Cut = CUT, **options: Any) -> float | None:
    (clip,) = cut_clips(source, cut, **options)
    return clip.stated_focal and clip.stated_focal.px


def write_video(folder: Path, frames: Iterable[np.ndarray] = FRAMES, **options: Any) -> Path:
    return Path(videos.write(folder / "a.mp4", frames, **options))


def write_hevc(folder: Path) -> Path:
    return write_video(folder, codec="libx265", options={"x265-params": "log-level=none"})


def write_photos(folder: Path, suffix: str = "jpg", **tags: Any) -> Path:
    for number, rgb in enumerate(FRAMES):
        lens_tags.write_photo(folder / f"{number}.{suffix}", rgb, **tags)
    return folder


@pytest.fixture
def mp4(tmp_path: Path) -> Path:
    return write_video(tmp_path)


def test_iphone_tag_is_a_prior_and_changes_only_the_cache_key(mp4: Path) -> None:
    (plain,) = cut_clips(mp4)
    lens_tags.add_iphone_tag(mp4, b"26")
    (tagged,) = cut_clips(mp4)

    assert (tagged.stated_focal.px, tagged.stated_focal.rel_sigma) == pytest.approx((26 * PHONE_PX_PER_MM, VIDEO_SIGMA))
    assert tagged.known_intrinsics is None
    assert tagged.id == plain.id
    assert provenance.fingerprint(tagged, Labels()) != provenance.fingerprint(plain, Labels())
    assert plain.stated_focal is None
    assert provenance.fingerprint(plain, Labels()) == provenance.fingerprint(replace(plain, source_map=None), Labels())


@pytest.mark.parametrize("size", [(72, 128), (128, 72)])
def test_iphone_video_in_16_by_9_has_the_focal_length_that_users_have_calibrated(tmp_path: Path, size) -> None:
    """The median of 26 calibrations in Gyroflow's lens profiles is 30.5 mm, for a tag of 24 mm."""
    path = write_video(tmp_path, panning(9, *size))
    lens_tags.add_iphone_tag(path, b"24.00mm")
    (clip,) = cut_clips(path)
    assert clip.source_map.stated_focal.px == pytest.approx(30.5 / 43.27 * math.hypot(*size), rel=0.08)


def test_iphone_tag_is_only_a_guess_after_the_first_clip_but_a_gopro_cannot_zoom(tmp_path: Path) -> None:
    phone = write_video(tmp_path, panning(18, 96, 128))
    gopro = Path(shutil.copy(phone, tmp_path / "b.mp4"))
    lens_tags.add_iphone_tag(phone, b"26")
    lens_tags.add_gopro_tags(gopro, b"L", 90)

    assert [clip.stated_focal.rel_sigma for clip in cut_clips(phone)] == [0.12, 0.3]
    assert [clip.stated_focal.rel_sigma for clip in cut_clips(gopro)] == [0.06, 0.06]


def test_photo_in_16_by_9_shows_the_whole_width_of_the_sensor_that_its_tag_describes(tmp_path: Path) -> None:
    for number, rgb in enumerate(FRAMES):
        lens_tags.write_photo(tmp_path / f"{number}.jpg", rgb[:72], FocalLengthIn35mmFilm=26, FocalLength=4.25)
    (clip,) = cut_clips(tmp_path)
    assert clip.source_map.stated_focal.px == pytest.approx(26 / 43.27 * math.hypot(96, 128))


def test_iphone_tag_is_found_where_ffmpeg_copies_it(mp4: Path) -> None:
    lens_tags.add_iphone_tag(mp4, b"26", (b"moov", b"udta"), version=bytes(4))
    assert focal_px(mp4) == pytest.approx(26 * PHONE_PX_PER_MM)


def test_tag_of_a_track_that_is_not_read_is_not_used(tmp_path: Path) -> None:
    path = Path(videos.write_tracks(tmp_path / "a.mp4", FRAMES, FRAMES[:2]))
    lens_tags.add_iphone_tag(path, b"26")
    assert focal_px(path) is None

    videos.write_tracks(path, FRAMES[:2], FRAMES)
    lens_tags.add_iphone_tag(path, b"26")
    assert focal_px(path) == pytest.approx(26 * PHONE_PX_PER_MM)


@pytest.mark.parametrize(
    ("frames", "pixel_aspect", "diagonal_px"),
    [
        pytest.param(panning(9, 96, 144), 1, 90, id="cropped to the clip's shape"),
        pytest.param(panning(9, 96, 120), 1, 1.6 * 160 / 3, id="narrower than the sensor"),
        pytest.param(panning(9, 96, 64), 2, 80, id="anamorphic"),
        pytest.param(np.pad(FRAMES, ((0, 0), (0, 0), (32, 32), (0, 0))), 1, 80, id="padded with bars"),
        pytest.param(np.concatenate((FRAMES, np.roll(FRAMES, 3, axis=2)), axis=2), 1, 80, id="stereo"),
    ],
)
def test_tag_describes_the_picture_of_the_camera(
    tmp_path: Path, frames: np.ndarray, pixel_aspect: int, diagonal_px: float
) -> None:
    path = write_video(tmp_path, frames, pixel_aspect=Fraction(pixel_aspect))
    lens_tags.add_iphone_tag(path, b"26")
    assert focal_px(path) == pytest.approx(1.1 * 26 / 43.27 * diagonal_px, rel=0.03)


def test_cinematic_bars_hide_a_part_of_the_picture_that_the_tag_describes(tmp_path: Path) -> None:
    path = write_video(tmp_path, np.pad(panning(9, 96, 256), ((0, 0), (24, 24), (0, 0), (0, 0))))
    lens_tags.add_iphone_tag(path, b"26")
    (clip,) = cut_clips(path)
    assert clip.source_map.shown_size[0] <= 96
    assert clip.source_map.stated_focal.px == pytest.approx(1.1 * 26 / 43.27 * math.hypot(192, 256))


@pytest.mark.parametrize("is_rotated", [False, True])
def test_spatial_video_states_the_angle_across_its_coded_width(tmp_path: Path, is_rotated: bool) -> None:
    path = write_hevc(tmp_path)
    lens_tags.add_spatial_tag(path, 90)
    if is_rotated:
        videos.turn(path, (0, 1, -1, 0))
    assert focal_px(path) == pytest.approx(32)


def test_spatial_video_with_a_fisheye_asks_for_a_calibration(tmp_path: Path) -> None:
    path = write_hevc(tmp_path)
    lens_tags.add_spatial_tag(path, 120, b"fish")
    with pytest.warns(UnreadInput, match="names a wide lens"):
        assert focal_px(path) is None


def test_gopro_wide_is_undistorted_like_the_same_lens_in_a_list(mp4: Path) -> None:
    corner = math.radians(70)
    fx = 80 / (corner * (1 + 0.055 * corner**2))
    (plain,) = cut_clips(mp4)
    (calibrated,) = cut_clips(mp4, camera=KnownCamera(fx=fx, model="fisheye", distortion=(0.055, 0, 0, 0)))
    lens_tags.add_gopro_tags(mp4, b"W", 140)
    (clip,) = cut_clips(mp4)

    assert np.array_equal(clip.rgb, calibrated.rgb)
    assert np.array_equal(clip.rgb, load_frames(clip, (48, 64)))
    assert clip.stated_focal.px == pytest.approx(calibrated.known_intrinsics[0])
    assert clip.known_intrinsics is None
    assert clip.id == plain.id


@pytest.mark.parametrize(("mode", "degrees"), [(b"W", None), (b"W", 0), (b"S", 140), (b"H", 155)])
def test_wide_lens_without_a_model_asks_for_a_calibration(mp4: Path, mode: bytes, degrees: float | None) -> None:
    lens_tags.add_gopro_tags(mp4, mode, degrees)
    with pytest.warns(UnreadInput, match=r"a\.mp4: its metadata names a wide lens.*Give its calibration"):
        (clip,) = cut_clips(mp4)
    assert clip.stated_focal is None
    assert clip.source_map.distortion_model is None


@pytest.mark.parametrize("mode", [b"W", b"S"])
@pytest.mark.parametrize(
    "options",
    [
        {"camera": KnownCamera(fov=70)},
        {"reads_lens": False},
        {"labeled_frames": np.arange(9)},
        {"undistort": False},
        {"cut": CUT.changed(layout={"undistort": False})},
    ],
)
def test_calibration_and_options_win_over_a_wide_lens(mp4: Path, mode: bytes, options: dict[str, Any]) -> None:
    lens_tags.add_gopro_tags(mp4, mode, 140)
    (clip,) = cut_clips(mp4, **options)
    assert clip.stated_focal is None
    assert clip.source_map.distortion_model is None


@pytest.mark.parametrize(
    ("suffix", "focal", "encoding"),
    [(".SRT", "280", "ascii"), (".srt", "28.00", "utf-8-sig"), (".srt", "280", "utf-16")],
)
def test_dji_subtitles_state_millimeters_or_tenths(mp4: Path, suffix: str, focal: str, encoding: str) -> None:
    mp4.with_suffix(suffix).write_text(lens_tags.dji_subtitles([focal] * 9), encoding, newline="\r\n")
    assert focal_px(mp4) == pytest.approx(28 * DRONE_PX_PER_MM)


def test_each_clip_of_a_zooming_drone_gets_the_lens_of_its_own_frames(tmp_path: Path) -> None:
    path = write_video(tmp_path, panning(27, 96, 128))
    tenths = [240] * 9 + [300] * 8 + [310] + [480] * 9
    path.with_suffix(".SRT").write_text(lens_tags.dji_subtitles(tenths, fps=23.9))  # the times are slightly late
    with pytest.warns(UnreadInput, match="clips in which the lens changes"):
        focals = [focal_px(path, start=first / 24, end=(first + 9) / 24) for first in (0, 9, 18)]
    assert focals == [pytest.approx(24 * DRONE_PX_PER_MM), None, pytest.approx(48 * DRONE_PX_PER_MM)]


@pytest.mark.parametrize(
    "text",
    [
        "",
        "1\n00:00:00,000 --> 00:00:02,000\nA focal length of 24 mm.\n",
        lens_tags.dji_subtitles([0] * 9),
        lens_tags.dji_subtitles([240] * 9, digital_zoom="20000"),
        lens_tags.dji_subtitles(["24.00"] * 9, digital_zoom="1.05"),
    ],
    ids=["empty", "ordinary", "zero", "digital zoom", "digital zoom as a decimal"],
)
def test_subtitles_without_a_lens_are_ignored_silently(mp4: Path, text: str) -> None:
    mp4.with_suffix(".srt").write_text(text)
    assert focal_px(mp4) is None


@pytest.mark.parametrize("suffix", ["jpg", "png", "tif", "webp"])
def test_photos_state_their_lens_also_if_resized_and_rotated(tmp_path: Path, suffix: str) -> None:
    tags = {"FocalLengthIn35mmFilm": 35, "ExifImageWidth": 4000, "ExifImageHeight": 3000, "Orientation": 6}
    (clip,) = cut_clips(write_photos(tmp_path, suffix, **tags))
    assert (clip.stated_focal.px, clip.stated_focal.rel_sigma) == pytest.approx((35 * PX_PER_MM, PHOTO_SIGMA))


@pytest.mark.parametrize(("height", "mm"), [(72, 35), (96, 15)])
def test_wide_photos_and_very_short_lenses_are_less_certain(tmp_path: Path, height: int, mm: int) -> None:
    lens_tags.write_photo(tmp_path / "0.jpg", FRAMES[0][:height], FocalLengthIn35mmFilm=mm)
    assert read_photo(str(tmp_path), "0.jpg").rel_sigma == VIDEO_SIGMA


def test_resolution_of_the_sensor_gives_the_lens_unless_the_photo_was_edited(tmp_path: Path) -> None:
    tags = {"FocalLength": 18.0, "FocalPlaneXResolution": 5080.0, "ExifImageWidth": 4000, "ExifImageHeight": 3000}
    assert focal_px(write_photos(tmp_path, **tags)) == pytest.approx(18 / 20 * 64)  # the sensor is 20 mm wide
    assert focal_px(write_photos(tmp_path, **tags, Software="an editor")) is None


def test_square_photo_is_less_certain_and_a_digital_zoom_gives_no_lens(tmp_path: Path) -> None:
    lens_tags.write_photo(tmp_path / "0.jpg", FRAMES[0][:64, :64], FocalLengthIn35mmFilm=35)
    lens_tags.write_photo(tmp_path / "1.jpg", FRAMES[0], FocalLengthIn35mmFilm=35, DigitalZoomRatio=2.0)

    assert read_photo(str(tmp_path), "0.jpg").rel_sigma == VIDEO_SIGMA
    assert read_photo(str(tmp_path), "1.jpg") is None


def test_file_that_cannot_be_read_is_not_taken_for_a_damaged_tag(tmp_path: Path) -> None:
    with pytest.raises(NotFound):
        read_photo(str(tmp_path), "gone.jpg")


def test_subtitles_that_are_cut_off_keep_their_whole_cues(tmp_path: Path) -> None:
    (tmp_path / "a.SRT").write_text("00:00:00,000 --> 1\n[focal_len : 240]\n00:00:01,000 --> 2\n[focal_len : 24")

    assert [start for start, _ in read_subtitles(str(tmp_path / "a.mp4"))] == [0]


@pytest.mark.parametrize(("mode", "estimates"), [(b"L", False), (b"N", True)])
def test_distortion_is_estimated_only_if_the_file_does_not_state_it(mp4: Path, monkeypatch, mode, estimates) -> None:
    lens_tags.add_gopro_tags(mp4, mode, 90)
    spy = Mock(wraps=cut._ShotLensEstimator)
    monkeypatch.setattr(cut, "_ShotLensEstimator", spy)

    cut_clips(mp4)

    assert spy.call_args.kwargs["is_estimated"] == estimates


def test_photos_with_differing_lenses_state_none(tmp_path: Path) -> None:
    write_photos(tmp_path, FocalLengthIn35mmFilm=35)
    lens_tags.write_photo(tmp_path / "4.jpg", FRAMES[4], FocalLengthIn35mmFilm=50)
    with pytest.warns(UnreadInput, match="clips in which the lens changes"):
        assert focal_px(tmp_path) is None


def test_tags_of_zero_are_ignored_silently(mp4: Path) -> None:
    lens_tags.add_iphone_tag(mp4, b"0")
    assert focal_px(mp4) is None
    assert focal_px(write_photos(mp4.parent / "photos", FocalLengthIn35mmFilm=0)) is None


def damage_exif(path: Path) -> Path:
    first = write_photos(path.parent / "photos", FocalLengthIn35mmFilm=35) / "0.jpg"
    first.write_bytes(first.read_bytes().replace(b"MM\0*\0\0\0\x08", b"MM\0*\0\0\x70\x08"))
    return first.parent


def write_subtitles(path: Path, focal: str) -> None:
    path.with_suffix(".srt").write_text(lens_tags.dji_subtitles([focal] * 9))


def pad_subtitles(path: Path) -> None:
    write_subtitles(path, "240")
    os.truncate(path.with_suffix(".srt"), 600_000_000)


def add_many_keys(path: Path) -> None:
    """Adds 200 copies of the iPhone's key, none of which has a value."""
    key = lens_tags.box(b"mdta", b"com.apple.quicktime.camera.focal_length.35mm_equivalent")
    parts = lens_tags.box(b"keys", bytes(8), key * 200), lens_tags.box(b"ilst", lens_tags.box(b"none") * 200)
    lens_tags.add_box(path, (b"moov", b"trak"), lens_tags.box(b"meta", *parts))


@pytest.mark.parametrize("junk", ["7" * 1_000_000, "[focal_len :" * 100_000], ids=["digits", "open brackets"])
def test_long_junk_in_subtitles_is_skipped(mp4: Path, junk: str) -> None:
    """A search that takes quadratic time would need hours."""
    mp4.with_suffix(".srt").write_text(lens_tags.dji_subtitles([240] * 9) + f"00:01:00,000 --> 00:01:01,000\n{junk}")
    assert focal_px(mp4) == pytest.approx(24 * DRONE_PX_PER_MM)


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        (lambda path: lens_tags.add_iphone_tag(path, b"9999"), "is 9999, expected 8 to 1500"),
        (lambda path: lens_tags.add_iphone_tag(path, b"nan"), "is nan"),
        (lambda path: lens_tags.add_iphone_tag(path, b"\xff\xfe"), "is not a number"),
        (lambda path: lens_tags.add_gopro_tags(path, b"W", -5), "is -5, expected 50 to 190"),
        (lambda path: lens_tags.add_gopro_tags(path, b"L", 179), "is 179, expected 5 to 150"),
        (lambda path: lens_tags.add_gopro_tags(path, b"W", 140, missing_bytes=2), "cut off"),
        (lambda path: lens_tags.add_box(path, (b"moov", b"udta"), b"\0\0\1\0GPMF"), "wrong size"),
        (lambda path: write_subtitles(path, f"240 [latitude: {lens_tags.POSITION}"), "is not a number"),
        (lambda path: write_photos(path.parent / "photos", FocalLengthIn35mmFilm=65535), "is 65535"),
        (
            lambda path: write_photos(
                path.parent / "photos", FocalLengthIn35mmFilm=35, ExifImageWidth=6000, ExifImageHeight=4000
            ),
            "cropped",
        ),
        (damage_exif, "EXIF"),
        (lambda path: write_photos(path.parent / "photos", FocalLengthIn35mmFilm=102, FocalLength=4.15), "102 mm"),
        (lambda path: lens_tags.add_box(path, (b"moov", b"trak"), lens_tags.box(b"free") * 20_000), "too many parts"),
        (add_many_keys, "too many parts"),
        (pad_subtitles, "600,000,000 bytes"),
    ],
)
def test_damaged_or_absurd_tag_is_ignored_with_one_warning(mp4: Path, damage: Any, reason: str) -> None:
    source = damage(mp4) or mp4
    with pytest.warns(UnreadInput, match=f"its lens metadata is ignored .*{reason}") as caught:
        assert focal_px(source) is None
    (message,) = {str(warning.message) for warning in caught}
    assert message.startswith(str(source.with_suffix("")))
    assert lens_tags.POSITION not in message


def test_unreadable_subtitles_are_ignored_on_a_disk_but_tried_again_in_a_bucket(monkeypatch) -> None:
    monkeypatch.setattr(files, "exists", lambda uri: uri.endswith(".SRT"))
    monkeypatch.setattr(files, "open_input", Mock(side_effect=StorageError("no answer")))

    with pytest.warns(UnreadInput, match="no answer"):
        assert read_subtitles("/videos/drone.mp4") == []
    with pytest.raises(StorageError):
        read_subtitles("s3://videos/drone.mp4")


@pytest.mark.bucket
def test_lenses_are_read_in_a_bucket(mp4: Path, bucket: str) -> None:
    write_subtitles(mp4, "280")
    files.write_whole(f"{bucket}/drone.mp4", mp4.read_bytes())
    files.write_whole(f"{bucket}/drone.srt", mp4.with_suffix(".srt").read_bytes())
    lens_tags.add_iphone_tag(mp4, b"26")
    files.write_whole(f"{bucket}/phone.mov", mp4.read_bytes())
    for photo in write_photos(mp4.parent / "photos", FocalLengthIn35mmFilm=35).iterdir():
        files.write_whole(f"{bucket}/photos/{photo.name}", photo.read_bytes())

    focals = [focal_px(f"{bucket}/{name}") for name in ("drone.mp4", "phone.mov", "photos")]
    assert focals == pytest.approx(PX_PER_MM * np.array((28 * 1.055, 26 * 1.1, 35)))


@pytest.mark.bucket
@pytest.mark.parametrize("name", ["0.jpg", "0.png"])
def test_only_the_header_of_a_photo_is_downloaded(
    tmp_path: Path, bucket: str, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    noise = np.random.default_rng(0).integers(0, 256, (600, 800, 3), np.uint8)
    lens_tags.write_photo(tmp_path / name, noise, FocalLengthIn35mmFilm=35)
    files.write_whole(f"{bucket}/{name}", (tmp_path / name).read_bytes())
    lengths = []
    read_part = reading._read_part
    monkeypatch.setattr(reading, "_read_part", lambda *args: lengths.append(args[-1]) or read_part(*args))

    assert read_photo(bucket, name) is not None
    assert 0 < sum(lengths) < (tmp_path / name).stat().st_size / 10


@pytest.mark.slow
def test_annotate_stores_the_lens_but_no_position_or_serial_number(tmp_path: Path) -> None:
    source, out = tmp_path / "in", tmp_path / "out"
    source.mkdir()
    write_subtitles(write_video(source), "280")
    lens_tags.add_gopro_tags(Path(videos.write(source / "b.mp4", FRAMES)), b"S", 140)

    output = command.terminal_output("annotate", source, out, "--recipe=embedded", "--inline", *command.TINY)

    stated = {Path(clip.source).name: clip.source_map.stated_focal for clip in worldreel.read_clips(out)}
    assert stated["a.mp4"].px == pytest.approx(2 * 28 * DRONE_PX_PER_MM)
    assert stated["b.mp4"] is None
    assert "b.mp4: its metadata names a wide lens" in " ".join(output.split())
    assert "a.srt" not in output
    written = output.encode() + b"".join(path.read_bytes() for path in out.rglob("*") if path.is_file())
    assert lens_tags.POSITION.encode() not in written
    assert lens_tags.SERIAL_NUMBER.encode() not in written


@pytest.mark.slow
def test_label_prefers_the_configured_field_of_view_to_a_wide_lens(mp4: Path) -> None:
    lens_tags.add_gopro_tags(mp4, b"W", 140)
    options = [option.removeprefix("--set=") for option in (*command.TINY, command.KNOWN_FOCAL)]
    (clip,) = worldreel.label(mp4, recipe="embedded", options=options)
    assert clip.source_map.distortion_model is None


@pytest.mark.slow
def test_annotate_prefers_the_configured_field_of_view_and_the_listed_rate(mp4: Path) -> None:
    folder = mp4.parent
    lens_tags.add_gopro_tags(mp4, b"W", 140)
    videos.write(folder / "raw.h264", FRAMES, fps=10)
    (folder / "list.csv").write_text("video,fps\na.mp4,\nraw.h264,20\n")

    options = "--recipe=embedded", "--inline", *command.TINY, command.KNOWN_FOCAL
    command.worldreel("annotate", folder / "list.csv", folder / "out", *options)

    clips = {Path(clip.source).name: clip for clip in worldreel.read_clips(folder / "out")}
    assert clips["a.mp4"].source_map.distortion_model is None
    assert clips["raw.h264"].fps == 20
