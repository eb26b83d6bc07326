"""Tests each network before its first use, on a rendered scene with known answers."""
