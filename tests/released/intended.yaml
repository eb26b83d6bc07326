# How the present code differs from the last release on purpose. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.

A new check judges the scene flow of a 4-D model. No clip of the last release has its scores, so their verdicts stay.:
  folders:
  - 'curate.recipe.checks.model_motion was "absent", is {"sf_model_camera": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": 0.3}, "sf_model_bias": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": 0.3}, "sf_model_error": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": 0.6}}'
  curate:
  - 'recipe.checks.model_motion was "absent", is {"sf_model_camera": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": 0.3}, "sf_model_bias": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": 0.3}, "sf_model_error": {"fail_below": null, "flag_below": null, "flag_above": null, "fail_above": 0.6}}'
