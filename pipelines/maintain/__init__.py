"""Updates a dataset when its source videos are moved or changed, and removes videos and clips from it."""
