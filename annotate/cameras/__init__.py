"""Estimates camera poses and intrinsics, and flags those that are unreliable."""
