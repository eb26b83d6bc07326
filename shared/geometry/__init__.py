"""Geometry on plain arrays: resizing, warping, lens distortion, alignment and error metrics."""
