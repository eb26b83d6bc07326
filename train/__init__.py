"""The trainer: it trains the video generator and the geometry decoder on a selection, and generates clips with them.

Start with `loop`. The other entries are listed here in the order in which a run meets them.

    options               config, inputs
    data loading          data, encoding
    networks              bases, models
    one optimizer step    loss, losses, step
    checkpoints and logs  run
    sampling              generate; weights has the included model
    beyond the paper      experiments, which plug into extensions
"""
