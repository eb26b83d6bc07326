"""Reads and generates labeled datasets.

`dataset` is their interface, `readers` and `synthetic` implement it, and `importing` cuts their scenes into clips.
"""
