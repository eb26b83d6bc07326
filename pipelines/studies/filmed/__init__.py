"""The benchmark on filmed footage: ground truth of public datasets, the errors of a clip, and the report of a run."""
