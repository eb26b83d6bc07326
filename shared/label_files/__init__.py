"""Reads the cameras, depth and masks that other tools wrote. docs/reference/label-formats.md describes the formats.

`open_labels` recognizes a file's format, and returns a `LabelFile`. `match_frames` decides which frame of the video
each of its poses belongs to. The modules `vipe`, `npz_formats` and `text_formats` hold the only parsers of their
formats.

Bad data raises an InputError that names the file. Trouble with storage raises StorageError.
"""

# ruff: noqa: F401

from .label_file import LabelFile
from .matching import FrameMatch, match_frames
from .opening import files_of, npz_format, open_labels
from .text_formats import is_pose_text, is_realestate10k_text
