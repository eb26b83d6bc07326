"""Estimates camera poses and intrinsics, and flags those that cannot be trusted."""
