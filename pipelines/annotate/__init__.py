"""`worldreel annotate`: `run` starts the engine, each `worker` cuts videos and hands their clips to its `labeler`."""
