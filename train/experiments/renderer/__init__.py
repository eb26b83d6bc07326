"""The trained renderer (`model.renderer`): optional, and part of neither the paper's model nor the shipped one.

latents, first frame, DPT -> geometry_head -> splatting -> network -> video and labels
"""
