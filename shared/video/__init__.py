"""Reads frames of a video by number: exactly those frames, or an InputError.

A video is a file, a folder of numbered images, or the frames in an npz file. `probe` returns its metadata, `frames`
decodes all of it once, and `read` returns any frames by number. `scan` decodes all of it to thumbnails for screening,
and also checks whether single windows of the file can be read exactly. Functions import `decoding` late: recipes need
`Decoder`, but not PyAV.
"""

from .metadata import Decoder, Video
from .probing import FOLDER_FPS, SUFFIXES, hash_content, is_frame_folder, probe
from .reading import Fit, frames, read
from .scanning import SCAN_PIXELS, Thumbnail, sample_thumbnails, scan, scan_range

__all__ = [
    "FOLDER_FPS",
    "SCAN_PIXELS",
    "SUFFIXES",
    "Decoder",
    "Fit",
    "Thumbnail",
    "Video",
    "frames",
    "hash_content",
    "is_frame_folder",
    "probe",
    "read",
    "sample_thumbnails",
    "scan",
    "scan_range",
]
