"""A COLMAP model with undistorted images, for tools that read only pinhole cameras."""

from dataclasses import replace

from . import colmap

FORMAT = replace(colmap.FORMAT, undistorts=True)
