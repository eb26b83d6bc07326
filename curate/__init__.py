"""Selects the clips to train on.

`checks` measure scores once; `select` applies thresholds to them and gives the reasons.
"""
