"""Selects the clips to train on. `checks` measure scores once; `select` applies thresholds to them and gives the reasons."""

if __name__ == "curate":  # imported by the name that earlier releases documented
    import worldreel_old_imports

    worldreel_old_imports.redirect(__name__)
