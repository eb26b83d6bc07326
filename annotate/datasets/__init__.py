"""Labeled datasets: `dataset` is their interface, `readers` and `synthetic` implement it, `importing` makes clips of them."""
