"""One optimizer step: what each stage minimizes, the optimizers, and how ranks share the work."""
