"""The motion branch (`model.decoder.motion_branch`): a second, small network in the decoder of our small models.

latent -> network -> blend, which mixes its prediction with the DPT's. `stage` trains one of the two alone.
"""
