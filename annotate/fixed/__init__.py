"""Finds the pixels that are fixed in the image while the scene moves, such as a banner or the hood of a car."""
