"""Reproduces the shipped weights of the motion U-Net. Annotation does not import this package."""
