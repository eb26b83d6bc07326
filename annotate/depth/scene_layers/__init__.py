"""A clip as layers: the sky, one static scene, and the bodies that move. `assemble` puts them together."""
