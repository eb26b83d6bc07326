# How the present code differs from the last release on purpose. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.

Clips are split at jumps in time by default, also in an existing folder, because training across a jump is wrong.:
  folders:
  - curate.recipe.split_at_jumps was "absent", is true
  curate:
  - recipe.split_at_jumps was "absent", is true

A field of view is flagged only above 115 degrees, because an undistorted fisheye has up to 110.:
  folders:
  - curate.recipe.checks.focal.fov_deg.flag_above was 100.0, is 115.0
  curate:
  - recipe.checks.focal.fov_deg.flag_above was 100.0, is 115.0

A guessed focal length no longer flags a clip in a new selection, because most web videos have one. So keep=pass keeps such a clip.:
  curate:
  - recipe.checks.degenerate.is_focal_weak.note_above was 0.0, is null
  - recipe.checks.degenerate.is_focal_weak.note_above was 1.0, is null
  verdicts:
  - is_focal_weak_0_9.keep was false, is true
  - is_focal_weak_0_9.weight was 0.0, is 1.0
  - is_focal_weak_0_9.partial_weight was 0.5, is 0.0
  - is_focal_weak_0_9.trusted was ["video", "flow", "dynamic"], is ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"]
  - is_focal_weak_2.keep was false, is true
  - is_focal_weak_2.weight was 0.0, is 1.0
  - is_focal_weak_2.partial_weight was 0.5, is 0.0
  - is_focal_weak_2.trusted was ["video", "flow", "dynamic"], is ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"]
  - is_focal_weak_0_01.keep was false, is true
  - is_focal_weak_0_01.weight was 0.0, is 1.0
  - is_focal_weak_0_01.partial_weight was 0.5, is 0.0
  - is_focal_weak_0_01.trusted was ["video", "flow", "dynamic"], is ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"]

Two new checks judge the sky mask and a stored pointmap, because training uses both.:
  curate:
  - 'recipe.checks.rigid_flow.near_sky_share was "absent", is {"fail_below": null, "flag_below": null, "flag_above": 0.25, "fail_above": null}'
  - 'recipe.checks.rigid_flow.points_error was "absent", is {"fail_below": null, "flag_below": null, "flag_above": 0.067, "fail_above": 0.1}'

Every command has --verbose, because it prints only two notes without it.:
  commands:
  - options.worldreel.clips.--verbose was "absent", is "False"
  - options.worldreel.look.--verbose was "absent", is "False"
  - options.worldreel.publish.--verbose was "absent", is "False"
  - options.worldreel.remove.--verbose was "absent", is "False"
  - options.worldreel.demo.--verbose was "absent", is "False"
  - options.worldreel.config.--verbose was "absent", is "False"
  - options.worldreel.caption.--verbose was "absent", is "False"
  - options.worldreel.embed.--verbose was "absent", is "False"
  - options.worldreel.score.--verbose was "absent", is "False"
  - options.worldreel.datasets.--verbose was "absent", is "False"
  - options.worldreel.check-cluster.--verbose was "absent", is "False"
  - options.worldreel.cache-text.--verbose was "absent", is "False"
  - options.worldreel.audit.--verbose was "absent", is "False"
  - options.worldreel.calibrate.--verbose was "absent", is "False"
  - options.worldreel.ablate.--verbose was "absent", is "False"
  - options.worldreel.sweep.--verbose was "absent", is "False"
  - options.worldreel.evaluate.audit.--verbose was "absent", is "False"
  - options.worldreel.evaluate.calibrate.--verbose was "absent", is "False"
  - options.worldreel.evaluate.labels.--verbose was "absent", is "False"
  - options.worldreel.evaluate.model.--verbose was "absent", is "False"
  - options.worldreel.evaluate.latents.--verbose was "absent", is "False"
  - options.worldreel.evaluate.rooms.--verbose was "absent", is "False"
  - options.worldreel.evaluate.ablate.--verbose was "absent", is "False"
  - options.worldreel.evaluate.sweep.--verbose was "absent", is "False"
  - options.worldreel.tools.caption.--verbose was "absent", is "False"
  - options.worldreel.tools.embed.--verbose was "absent", is "False"
  - options.worldreel.tools.score.--verbose was "absent", is "False"
  - options.worldreel.tools.datasets.--verbose was "absent", is "False"
  - options.worldreel.tools.check-cluster.--verbose was "absent", is "False"
  - options.worldreel.tools.cache-text.--verbose was "absent", is "False"
  - options.worldreel.tools.weights.list.--verbose was "absent", is "False"
  - options.worldreel.tools.weights.fetch.--verbose was "absent", is "False"
  - options.worldreel.tools.weights.check.--verbose was "absent", is "False"
  - options.worldreel.weights.list.--verbose was "absent", is "False"
  - options.worldreel.weights.fetch.--verbose was "absent", is "False"
  - options.worldreel.weights.check.--verbose was "absent", is "False"
