"""Networks and tools for evaluation and for training the motion U-Net. Annotation does not use them."""
