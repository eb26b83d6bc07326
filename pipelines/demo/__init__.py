"""`worldreel demo`: `run` takes the `footage` through every command, and `page` shows the results."""
