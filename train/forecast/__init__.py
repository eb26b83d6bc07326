"""Forecasts what a run will need: operations, memory, disk space, network traffic and time.

`needs` and `duration` cover a whole run, and build on the other modules. `run/preflight` compares the forecasts with
the machine, and prints them in a dry run.
"""
