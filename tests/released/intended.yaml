# How the present code differs from the last release on purpose. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.

New runs of `tiny` do not train on held-out clips.:
  train:
  - recipe.splits was ["train", "validation", "test"], is ["train"]

Fine-tuning does not inherit a dropout of 0 for a condition.:
  train:
  - recipe.model.conditions.camera.dropout was 0.0, is 0.1

New runs of `small` and `medium` read whole captions.:
  train:
  - recipe.model.text.length was 16, is 160

These options are new.:
  commands:
  - options.worldreel.annotate.--verbose was "absent", is "False"
  - options.worldreel.status.--verbose was "absent", is "False"
  - options.worldreel.export.--verbose was "absent", is "False"
  - options.worldreel.train.--verbose was "absent", is "False"
  - options.worldreel.generate.--camera-scale was "absent", is "1.0"
  - options.worldreel.generate.--verbose was "absent", is "False"
  - options.worldreel.evaluate.labels.--plot was "absent", is "None"

Exports say where their scale comes from.:
  commands:
  - export realestate10k.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export vipe.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export npz.files.ID.npz.scale_source was "absent", is "HASH"
  - export npz.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export tapvid3d.files.ID.npz.scale_source was "absent", is "HASH"
  - export tapvid3d.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export control.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export colmap.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export nerfstudio.files.ID/transforms.json.scale_source was "absent", is "network"
  - export nerfstudio.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export single.files.transforms.json.scale_source was "absent", is "network"
  - export realestate10k again.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export vipe again.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export npz again.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export tapvid3d again.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export control again.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export colmap again.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export nerfstudio again.files.exported/ID.json.sequences.0.scale_source was "absent", is "network"
  - export single again.files.transforms.json.scale_source was "absent", is "network"

A split screen is skipped even if one of its panes has cuts.:
  commands:
  - cuts.split_screen was ["HASH", "HASH"], is []

New selections do not flag a low `fb_ok`, and flag only a lower `motion_mask_stability`.:
  curate:
  - recipe.checks.flow_cycle.fb_ok.flag_below was 0.7, is null
  - recipe.checks.mask.motion_mask_stability.flag_below was 0.6, is 0.3
  verdicts:
  - fb_ok_0_515.weight was 0.5, is 1.0
  - motion_mask_stability_0_44.weight was 0.5, is 1.0
  - fb_ok_0_515.keep was false, is true
  - fb_ok_0_515.weight was 0.0, is 1.0
  - fb_ok_0_515.partial_weight was 0.5, is 0.0
  - fb_ok_0_515.trusted was ["video"], is ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"]
  - motion_mask_stability_0_44.keep was false, is true
  - motion_mask_stability_0_44.weight was 0.0, is 1.0
  - motion_mask_stability_0_44.partial_weight was 0.5, is 0.0
  - motion_mask_stability_0_44.trusted was ["video", "flow", "cameras", "depth"], is ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"]
  - fb_ok_0_365.weight was 0.5, is 1.0
  - fb_ok_0_515.weight was 0.25, is 1.0
  - motion_mask_stability_0_44.weight was 0.25, is 1.0
