"""Generates clips with a trained model."""
