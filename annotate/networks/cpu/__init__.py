"""Makes the published networks faster on a CPU."""
