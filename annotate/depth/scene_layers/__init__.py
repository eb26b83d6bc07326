"""Models a clip's depth as layers: the sky, one static scene, and moving objects. `assemble` puts them together."""
