"""Runs external models, each in a Python of its own. The scripts that run on their side are in `annotate.drivers`."""


class UnreadArrays(UserWarning):
    """An external model wrote arrays that no label is made from. `annotate` prints each such warning of its workers once."""
