"""Tests the cameras of other tools against the video, and refines them."""
