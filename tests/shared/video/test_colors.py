from collections.abc import Sequence
from pathlib import Path
from typing import Any

import av
import numpy as np
import pytest

from tests.support import videos
from worldreel.shared import video
from worldreel.shared.errors import InputError

RED = (199, 40, 40)
STORED = {
    "SDR": ((318, 448, 791), (1, 1, 1)),
    "HLG": ((354, 438, 655), (9, 18, 9)),
    "PQ": ((363, 461, 593), (9, 16, 9)),
    "HLG that names only its curve": ((354, 438, 655), (2, 18, 2)),
    "the gamut of BT.2020": ((392, 428, 677), (9, 14, 9)),
    "the gamut of Display P3": ((355, 448, 733), (12, 1, 1)),
}
"""RED as Y'CbCr of 10 bits, calculated with zimg (white is 203 nits), and the numbers of primaries, curve and
matrix."""


def write_solid_video(
    path: Path,
    signal: Sequence[int],
    tags: tuple[int, int, int] = (2, 2, 2),
    *,
    size: tuple[int, int] = (64, 96),
    **encoder_options: Any,
) -> str:
    """Writes a video of four frames whose Y'CbCr planes are filled with the values in `signal`.

    `tags` are the codes of the primaries, the transfer curve and the matrix. Other keywords configure the encoder.
    """
    with av.open(str(path), "w") as out:
        stream: Any = out.add_stream(encoder_options.pop("codec", "libx264"), rate=24)
        stream.codec_context.height, stream.codec_context.width = size
        stream.codec_context.pix_fmt = encoder_options.pop("pixel_format", "yuv420p10le")
        context = stream.codec_context
        context.color_primaries, context.color_trc, context.colorspace = tags
        for name, value in encoder_options.items():
            setattr(context, name, value)
        for number in range(4):
            frame = av.VideoFrame(*size[::-1], stream.codec_context.pix_fmt)
            for plane, value in zip(frame.planes, signal):
                samples = np.frombuffer(plane, np.uint16 if "10" in stream.codec_context.pix_fmt else np.uint8)  # type: ignore[call-overload]
                samples[:] = value
            frame.pts = number
            out.mux(stream.encode(frame))
        out.mux(stream.encode(None))
    return str(path)


def decode_colors(uri: str) -> list[list[int]]:
    """Returns a video's median RGB from a full decode, from seeks before and after a scan, and from a thumbnail."""
    pytest.importorskip("decord", reason="decord is not installed (it has wheels for Linux on x86-64 only)")
    probed = video.probe(uri, decoder="decord")
    thumbnails = []
    scanned = video.scan(probed, thumbnails.append)
    images = [next(video.frames(probed))[1], *video.read(probed, np.array([1])), *video.read(scanned, np.array([2]))]
    images.append(thumbnails[0].bgr[..., ::-1])
    return [np.median(image.reshape(-1, 3), axis=0).astype(int).tolist() for image in images]


@pytest.mark.parametrize("kind", STORED)
def test_sdr_hdr_and_wide_gamut_videos_decode_to_the_same_rgb(kind: str, tmp_path: Path) -> None:
    *exact, thumbnail_color = decode_colors(write_solid_video(tmp_path / "x.mp4", *STORED[kind]))
    assert exact == exact[:1] * 3
    assert np.abs(np.array(exact[0]) - RED).max() <= 2
    assert np.abs(np.array(thumbnail_color) - RED).max() <= 16  # thumbnails treat BT.709 as BT.601


def test_container_color_tags_are_used_if_the_frames_have_none(tmp_path: Path) -> None:
    """Many editors write HEVC and ProRes files like this."""
    signal, tags = STORED["HLG"]
    bare = write_solid_video(tmp_path / "bare.mp4", signal, codec="libx265")
    with av.open(bare) as source, av.open(str(tmp_path / "x.mkv"), "w") as out:
        stream: Any = out.add_stream_from_template(source.streams.video[0])
        context = stream.codec_context
        context.color_primaries, context.color_trc, context.colorspace = tags
        for packet in source.demux(video=0):
            if packet.size:
                packet.stream = stream
                out.mux(packet)

    assert np.abs(np.array(decode_colors(str(tmp_path / "x.mkv"))[:3]) - RED).max() <= 2
    assert np.abs(np.array(decode_colors(bare)[:3]) - RED).max() > 20


@pytest.mark.parametrize(("size", "signal"), [((576, 720), (92, 104, 198)), ((720, 1280), (80, 112, 198))])
def test_untagged_video_is_decoded_as_bt601_in_sd_and_bt709_in_hd(
    size: tuple[int, int], signal: tuple[int, int, int], tmp_path: Path
) -> None:
    colors = decode_colors(write_solid_video(tmp_path / "x.mp4", signal, size=size, pixel_format="yuv420p"))
    assert np.abs(np.array(colors[:3]) - RED).max() <= 2


@pytest.mark.parametrize(("codec", "pixel_format"), [("libx265", "gray"), ("ffv1", "gray"), ("ffv1", "gray10le")])
def test_gray_video_is_decoded_as_limited_range(codec: str, pixel_format: str, tmp_path: Path) -> None:
    signal = 16 + 219 * 100 / 255
    uri = write_solid_video(
        tmp_path / "x.mkv", [round(signal * (4 if "10" in pixel_format else 1))], codec=codec, pixel_format=pixel_format
    )
    assert np.abs(np.array(decode_colors(uri)) - 100).max() <= 1


@pytest.mark.parametrize(
    ("tags", "how", "name"),
    [
        ((9, 16, 14), {}, "ICtCp"),
        ((1, 9, 1), {}, "logarithmic light"),
        ((2, 2, 2), {"codec": "libx265", "codec_tag": "dvh1"}, "Dolby Vision"),
    ],
)
def test_unsupported_color_format_is_rejected_with_its_name(
    tags: Any, how: dict[str, Any], name: str, tmp_path: Path
) -> None:
    with pytest.raises(InputError, match=f"colors are stored as {name}"):
        video.probe(write_solid_video(tmp_path / "x.mp4", (400, 512, 512), tags, **how))


@pytest.mark.parametrize("is_flagged", [True, False])
def test_video_is_deinterlaced_only_if_it_is_flagged_as_interlaced(is_flagged: bool, tmp_path: Path) -> None:
    """The image moves sideways and has no horizontal edges, so any difference between rows is combing."""

    def woven(number: int) -> np.ndarray:
        rows = [videos.pattern(2 * number + moment, 1, 96)[0] for moment in range(2)]
        return np.stack(rows * 32)

    options = {"flags": "+ildct+ilme"} if is_flagged else {}
    path = tmp_path / "tv.mpg"
    videos.write(path, map(woven, range(8)), codec="mpeg2video", fps=25, options={**options, "qmin": "2", "qmax": "2"})

    probed = video.probe(str(path))
    thumbnails = []
    scanned = video.scan(probed, thumbnails.append)
    _, rgb = list(video.frames(probed))[4]

    assert scanned.num_frames == 8
    assert rgb.shape == (64, 96, 3)
    assert np.array_equal(rgb, video.read(scanned, np.array([4]))[0])
    for image in (rgb, thumbnails[4].luma):
        comb = np.abs(np.diff(image.astype(int), axis=0)).mean()
        assert comb < 2 if is_flagged else comb > 8
