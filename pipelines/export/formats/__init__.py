"""The formats of `worldreel export`, one file each.

A file has a `FORMAT`, which writes one `Sequence` into a local folder.
"""
