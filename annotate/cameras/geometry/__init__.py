"""Fits cameras and depths to optical flow, and measures how well they fit."""
