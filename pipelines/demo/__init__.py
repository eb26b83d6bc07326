"""`worldreel demo`: `run` takes the `footage` through every command, waits for the `training`, and fills the `page`."""
