"""What depends on all clips at once: duplicates, balance, ranking and search."""
