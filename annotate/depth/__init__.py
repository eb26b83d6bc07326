"""Estimates depth along the optical axis, and aligns it with the cameras."""
