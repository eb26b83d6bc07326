"""Process utilities: timing, devices, resource limits, heartbeats, signals and terminal output."""
