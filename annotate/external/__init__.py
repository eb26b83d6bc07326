"""Runs external models, each in its own Python environment. Their scripts are in `annotate.drivers`."""
