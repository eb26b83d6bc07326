"""What the paper does not have. The paper's model trains and generates without this package.

    small models that train on a CPU    bases, recipes, and the stage in autoencoder
    other ways to train the decoder     motion_branch, self_supervision
    sharper and larger clips            postprocessing, which uses renderer, warping, detail, inbetween and matching
    long clips                          windows

The rest of `train` does not import it. `hooks.register` plugs its features in through `train.extensions`.
"""
