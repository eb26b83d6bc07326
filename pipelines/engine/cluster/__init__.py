"""Uses of a Ray cluster besides annotation: training ranks, and checks of its machines."""
