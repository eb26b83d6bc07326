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

OLD_MODEL_OPTIONS = {
    "learned_positions": "",  # 0.1.0
    "painter": "renderer",  # 0.2.730
}
"""Options of a model in earlier releases, and what replaces them (see `shared.old_names`)."""
OLD_RECIPE_OPTIONS = {
    # 0.1.0
    "foreign": "unlabeled",
    "parallel.recompute": "parallel.activation_checkpointing",
    "parallel.sequence": "parallel.sequence_parallel",
    # the same threshold in today's unit
    "phases.*.stage.decoding.cameras.huber_delta=0.1": "phases.*.stage.decoding.cameras.huber_delta=1.0",
    # 0.2.730
    "phases.*.stage.kind=painter": "phases.*.stage.kind=renderer",
    "phases.*.stage.ways_weight": "phases.*.stage.track_weight",
    "phases.*.stage.outline_weight": "phases.*.stage.mask_weight",
}
"""Other options of a recipe in earlier releases. What those releases stored is read by `train.run.upgrade`."""
