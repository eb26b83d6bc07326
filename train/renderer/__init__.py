"""Optional rendering behind the temporal DPT. It is not part of the paper's model.

A small video VAE is blurry, but the first frame is known exactly, so it is warped into every other frame. There are two methods:

    model.warp       labels of the DPT, first frame -> warping                                    no weights; the labels stay
    model.renderer   latents, first frame, DPT -> geometry_head -> splatting -> renderer -> labels    trained; it makes the labels
"""
