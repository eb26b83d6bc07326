"""Implements published networks, downloads and loads their official checkpoints, and shares them between workers."""
