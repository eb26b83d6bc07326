"""An optional renderer behind the temporal DPT (`model.renderer`). It is not part of the paper's model.

A small video VAE is blurry, but the first frame is known exactly. The geometry head lifts that frame into the generated world, and
the renderer warps it into every other frame. Video and labels then both come from this rendering.

    latents, first frame, DPT -> geometry_head -> splatting -> renderer -> labels
"""
