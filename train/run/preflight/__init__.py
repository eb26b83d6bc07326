"""Checks and forecasts that run before a training begins."""
