"""The pages that people look at: the report of a selection, and the 3-D view of a clip."""
