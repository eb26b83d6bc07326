"""`worldreel train`, and the commands that prepare a training run or report on it."""
