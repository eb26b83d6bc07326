"""`worldreel evaluate model` and `evaluate rooms`: measures of generated clips."""
