"""Counts the operations and the memory that a model needs."""
