"""Finds the objects that can move, and gives each a mask, a class and one instance ID throughout the clip."""
