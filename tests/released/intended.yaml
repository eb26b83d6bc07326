# How the present code differs from the last release on purpose. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.

These options are new.:
  commands:
  - options.worldreel.tools.score.--retry was "absent", is "False"
  - options.worldreel.score.--retry was "absent", is "False"

Frames with the same intrinsics share one camera.:
  commands:
  - export colmap.files.ID/sparse/0/cameras.txt was "HASH", is "HASH"
  - export colmap.files.ID/sparse/0/images.txt was "HASH", is "HASH"
  - export nerfstudio.files.ID/transforms.json.fl_x was "absent", is 90.27487033662393
  - export nerfstudio.files.ID/transforms.json.fl_y was "absent", is 90.27487033662393
  - export nerfstudio.files.ID/transforms.json.cx was "absent", is 48.0
  - export nerfstudio.files.ID/transforms.json.cy was "absent", is 32.0
  - export single.files.sparse/0/cameras.txt was "HASH", is "HASH"
  - export single.files.sparse/0/images.txt was "HASH", is "HASH"
  - export single.files.transforms.json.fl_x was "absent", is 90.27487033662393
  - export single.files.transforms.json.fl_y was "absent", is 90.27487033662393
  - export single.files.transforms.json.cx was "absent", is 48.0
  - export single.files.transforms.json.cy was "absent", is 32.0
  - export single again.files.sparse/0/cameras.txt was "HASH", is "HASH"
  - export single again.files.sparse/0/images.txt was "HASH", is "HASH"
  - export single again.files.transforms.json.fl_x was "absent", is 90.27487033662393
  - export single again.files.transforms.json.fl_y was "absent", is 90.27487033662393
  - export single again.files.transforms.json.cx was "absent", is 48.0
  - export single again.files.transforms.json.cy was "absent", is 32.0

A folder of the last release keeps ending its clips at dropped frames.:
  folders:
  - annotate.recipe.cut.bridge_drops was "absent", is false

The filters by motion are new, and are off by default.:
  folders:
  - curate.recipe.camera_motion was "absent", is null
  - curate.recipe.object_classes was "absent", is null
  curate:
  - recipe.camera_motion was "absent", is null
  - recipe.object_classes was "absent", is null

A run of the last release keeps exchanging its gradients in float32.:
  folders:
  - run.recipe.parallel.gradient_precision was "absent", is "float32"
  - tuned.recipe.parallel.gradient_precision was "absent", is "float32"
  - sweep.recipe.parallel.gradient_precision was "absent", is "float32"
  - ablation.recipe.parallel.gradient_precision was "absent", is "float32"
  train:
  - recipe.parallel.gradient_precision was "absent", is "float32"
