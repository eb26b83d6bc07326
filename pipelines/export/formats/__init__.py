"""The formats of `worldreel export`, one file each, and the code that they share.

The file of a `--format` has a `FORMAT`, which writes one `ExportSequence` into a local folder.
"""
