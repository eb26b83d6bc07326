"""Keeps a dataset folder up to date: it follows its source, and `worldreel remove` takes videos and clips out of it."""
