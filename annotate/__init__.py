"""From videos to labels. Each folder holds one kind of label, and each method is one file in it; `plan.py` puts them in order."""

if __name__ == "annotate":  # imported by the name that earlier releases documented
    import worldreel_old_imports

    worldreel_old_imports.redirect(__name__)
