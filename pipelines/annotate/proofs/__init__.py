"""Every network proves itself before its first use, on a rendered scene whose answers are known."""
