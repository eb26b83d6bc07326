"""Estimates cameras from optical flow. `estimate.py` shows the whole method."""
