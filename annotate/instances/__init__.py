"""Objects that can move, each with a mask, a class and one instance ID through the clip."""
