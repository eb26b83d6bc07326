"""Turns videos into clips: finds their layout and shots, and runs cheap quality tests before any labeling."""
