"""The trained renderer (`model.renderer`): optional, and part of neither the paper's model nor the shipped one.

    latents, first frame, DPT -> geometry_head -> splatting -> network -> video and labels

The rest of worldreel imports only `hook`. `train.generate.warping` sharpens a video without weights, and leaves its labels.
"""
