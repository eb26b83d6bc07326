"""Finds the label files that other tools wrote for the videos of a source. `shared.label_files` parses them."""
