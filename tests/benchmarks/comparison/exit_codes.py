"""The exit codes of `make compare`. That of the whole comparison is the largest of its parts."""

EQUAL, DIFFERENT, FAILED = 0, 1, 2
