"""`worldreel evaluate calibrate`: how well the thresholds of `curate` tell right labels from wrong ones."""
