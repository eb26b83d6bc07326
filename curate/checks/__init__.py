"""All checks. To add one, write a file here with a class like those beside it, or register an entry point in a package
of your own.

Ground truth must pass every check. `worldreel evaluate calibrate` measures the thresholds, on ground truth with
controlled errors and on real clips. No score exists for a wrong unit or focal length: the checks that compare labels
notice them, if the camera moves.
"""

from .registry import Checks

__all__ = ["Checks"]
