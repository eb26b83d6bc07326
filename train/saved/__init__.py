"""A model on disk: `loading` builds it from its base or reads it, and `saving` writes it in the layout of diffusers."""
