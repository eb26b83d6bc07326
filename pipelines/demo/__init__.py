"""`worldreel demo`: `run` takes the `footage` through every command, generates a `room`, and fills the `page` as it goes."""
