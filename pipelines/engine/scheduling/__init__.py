"""The scheduler and its parts: the next task, its worker, the health of machines, and storage in the background."""
