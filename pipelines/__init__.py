"""The commands, one folder each, and the engine that runs them on many workers.

Only this package imports all others.
"""

if __name__ == "pipelines":  # imported by its old name, from the root of a checkout
    import worldreel_old_imports

    worldreel_old_imports.redirect(__name__)
