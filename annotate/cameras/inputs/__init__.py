"""Gathers what is known before the cameras are solved: flow, pixel weights, a rough depth and the lens."""
