"""Turns the scenes of a dataset into clips. Their labels are added to a clip before any annotator runs."""
