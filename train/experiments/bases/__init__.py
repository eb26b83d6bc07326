"""Bases that start from random weights."""
