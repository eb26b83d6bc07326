"""`worldreel train` and `worldreel generate`."""
