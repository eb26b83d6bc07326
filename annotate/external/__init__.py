"""Runs external models, each in a Python of its own. The scripts that run on their side are in `annotate.drivers`."""
