"""Keeps a run right over time: it follows its source, and `worldreel remove` takes videos and clips out of it."""
