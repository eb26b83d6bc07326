"""`worldreel evaluate audit`: finds wrong labels without ground truth."""
