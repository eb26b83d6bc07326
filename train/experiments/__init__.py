"""What the paper does not have: small bases that train on a CPU, a renderer, warping, upscaling and long clips.

The rest of `train` does not import this package. It asks `train.extensions` for `hooks` when an option names one of these parts.
"""
