"""Rigid things: their ways through space, and the labels that follow from them."""
