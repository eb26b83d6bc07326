# How a folder of the last release changes on purpose when the present code resumes it. Empty this file at a release.
# Each reason lists its differences exactly as test_last_release.py prints them. There are no wildcards.
Scene flow is not called usable if no moving pixel has any:
  - curate.verdicts.CLIP.trusted was ["video", "flow", "cameras", "depth", "dynamic", "scene_flow"], is ["video", "flow", "cameras", "depth", "dynamic"]
