"""Selects the clips to train on.

`checks` measure scores once; `select` applies thresholds to them and gives the reasons.
"""

if __name__ == "curate":  # imported by its old name, from the root of a checkout
    import worldreel_old_imports

    worldreel_old_imports.redirect(__name__)
