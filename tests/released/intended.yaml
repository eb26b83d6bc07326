# How the present code differs from the last release on purpose. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.

An existing dataset folder keeps the rules by which its clips were cut.:
  folders:
  - annotate.recipe.cut.confirm was "absent", is false
  - annotate.recipe.cut.upright was "absent", is false
  - annotate.recipe.cut.whole_shots was "absent", is false
  - annotate.recipe.cut.soft_bars was "absent", is false
  - annotate.recipe.cut.import_labels was "absent", is false

New runs size their loader and their latent cache by themselves.:
  train:
  - recipe.latent_cache_gb was 1000.0, is null
  - recipe.reading.workers was 2, is null

These options are new.:
  commands:
  - options.worldreel.annotate.--video-folder was "absent", is "None"
  - options.worldreel.export.--redo was "absent", is "False"
  - options.worldreel.publish.--redo was "absent", is "False"
  - options.worldreel.generate.--redo was "absent", is "False"
  - options.worldreel.export.--address was "absent", is "None"
  - options.worldreel.publish.--workers was "absent", is "None"
  - options.worldreel.publish.--address was "absent", is "None"
  - options.worldreel.tools.score.--workers was "absent", is "None"
  - options.worldreel.tools.score.--address was "absent", is "None"
  - options.worldreel.score.--workers was "absent", is "None"
  - options.worldreel.score.--address was "absent", is "None"

Tracks with unknown positions are exported in arrays of their own.:
  commands:
  - export tapvid3d.files.ID.npz.partial_queries_xyt was "absent", is "HASH"
  - export tapvid3d.files.ID.npz.partial_tracks_XYZ was "absent", is "HASH"
  - export tapvid3d.files.ID.npz.partial_visibility was "absent", is "HASH"
  - export tapvid3d.files.ID.npz.partial_valid was "absent", is "HASH"

These checks are new. They judge only clips that have their scores.:
  folders:
  - 'curate.recipe.checks.occlusion was "absent", is {"behind_scene_share": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": null, "exclude_above": 0.3}}'
  curate:
  - 'recipe.checks.degenerate.is_tracking_lost was "absent", is {"fail_below": null, "flag_below": null, "flag_above": 0.0, "fail_above": null}'
  - 'recipe.checks.occlusion was "absent", is {"behind_scene_share": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": null, "exclude_above": 0.3}}'
