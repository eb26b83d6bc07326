"""Holds what several commands share: the clip filter, the client of the Hugging Face Hub, and the page of a clip."""
