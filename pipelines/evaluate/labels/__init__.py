"""`worldreel evaluate labels`: errors of labels against ground truth."""
