"""Array geometry that knows no clips: resizing, warping, lens distortion, alignment and error metrics."""
