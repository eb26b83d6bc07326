"""What a process needs besides its work: a clock, a heartbeat, signals and a terminal."""
