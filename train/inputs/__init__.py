"""The inputs of a model that a recipe can switch on: conditions of the transformer, and augmentations of clips.

The options of a run are made of these classes, so a file that defines one imports torch only where it is needed.
"""
