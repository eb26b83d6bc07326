"""Recognizes withheld footage in other clips: what a person dropped or removed, and what is held out."""
