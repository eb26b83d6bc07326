# How a folder of the last release changes on purpose when the present code resumes it. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.
One version of the cutting rules replaces their eight switches, and the folder keeps the same rules:
  - annotate.recipe.cut.transitions was null, is "absent"
  - annotate.recipe.cut.edits was null, is "absent"
  - annotate.recipe.cut.confirm was null, is "absent"
  - annotate.recipe.cut.upright was null, is "absent"
  - annotate.recipe.cut.whole_shots was null, is "absent"
  - annotate.recipe.cut.soft_bars was null, is "absent"
  - annotate.recipe.cut.bridge_drops was null, is "absent"
  - annotate.recipe.cut.keep_fps was null, is "absent"
  - annotate.recipe.cut.rules was "absent", is 6
  - annotate.recipe.cut.rules_off was "absent", is []
The geometry has a device now, which is the CPU as before:
  - annotate.recipe.fleet.geometry was "absent", is "cpu"
