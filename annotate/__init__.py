"""Computes the labels of videos.

Each kind of label, such as depth, has a folder with one file per method. `plan.py` puts the methods in order.
"""

if __name__ == "annotate":  # imported by its old name, from the root of a checkout
    import worldreel_old_imports

    worldreel_old_imports.redirect(__name__)
