"""Decisions that compare clips with each other: duplicates, balance, ranking, splits and search."""
