"""The trajectories of rigid instances, and the labels that follow from them.

`trajectories` takes each instance through `crops`, `initialize`, `bundle` and `checks`; `labels` applies the result.
"""
