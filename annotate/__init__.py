"""Computes the labels of videos.

Each kind of label, such as depth, has a folder with one file per method. `plan.py` puts the methods in order.
"""
