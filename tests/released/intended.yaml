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
