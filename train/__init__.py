"""The trainer: it trains the video generator and the geometry decoder on a selection, and generates clips with them.

For the paper's method, start with `stages` and `models`. For the course of a run, start with `loop`.

    options               config, inputs
    data loading          data, encoding
    networks              models; bases has the published ones that they start from
    what is minimized     stages, whose terms are in losses; loss is the base class of plug-ins
    one optimizer step    step
    checkpoints and logs  run; saved has the folder of a model, and forecast says what a run will need
    sampling              generate; weights has the included model
    beyond the paper      experiments, which plug into extensions
"""
