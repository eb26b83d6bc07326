"""Tests whether the pixels that the motion network does not suspect really stand still."""
