"""Readers of labeled datasets, one file each. Their labels are added to a clip before any annotator runs."""
