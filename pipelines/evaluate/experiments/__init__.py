"""`worldreel evaluate ablate` and `evaluate sweep`: experiments that train and compare several models."""
