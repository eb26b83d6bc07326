"""`worldreel generate`: generates clips with all labels from images and prompts. Start reading in `run`."""
