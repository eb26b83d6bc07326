"""Extensions beyond the paper: small models that train on a CPU, a renderer, warping, upscaling and long clips.

The rest of `train` does not import this package. `hooks.register` plugs its features in through `train.extensions`.
"""
