"""Runs external models, each in its own Python environment. The scripts that run on their side are in `annotate.drivers`."""
