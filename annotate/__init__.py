"""Computes the labels of videos.

Each folder holds one kind of label, and each method is one file in it. `plan.py` puts the methods in order.
"""

if __name__ == "annotate":  # imported by its old name, from the root of a checkout
    import worldreel_old_imports

    worldreel_old_imports.redirect(__name__)
