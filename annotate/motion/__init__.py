"""Which pixels are dynamic, and their scene flow."""
