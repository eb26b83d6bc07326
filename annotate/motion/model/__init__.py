"""Uses the scene flow of a 4-D model: its vectors say what moves, and the video says how far to trust them."""
