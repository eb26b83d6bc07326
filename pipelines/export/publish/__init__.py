"""`worldreel publish`: clips and models that others load without worldreel."""
