"""The commands, one folder each, and the engine that runs them on many workers.

Only this package imports all others.
"""
