# How the present code differs from the last release on purpose. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.

An existing folder still raises the frame rate of a short shot to fill a whole clip.:
  folders:
  - annotate.recipe.cut.keep_fps was "absent", is false

Two new checks judge the sky mask and a stored pointmap, because training uses both.:
  curate:
  - 'recipe.checks.rigid_flow.near_sky_share was "absent", is {"fail_below": null, "flag_below": null, "flag_above": 0.25, "fail_above": null}'
  - 'recipe.checks.rigid_flow.points_error was "absent", is {"fail_below": null, "flag_below": null, "flag_above": 0.067, "fail_above": 0.1}'
