"""The quality checks. To add one, write a file like the others here, or register an entry point in your own package.

Ground truth must pass every check. `worldreel evaluate calibrate` measures the thresholds, on ground truth with
controlled errors and on real clips. No score measures the error of the unit or the focal length directly. The checks
that compare labels notice such errors, if the camera moves.
"""

from .registry import Checks

__all__ = ["Checks"]
