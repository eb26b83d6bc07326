"""What is derived from stored labels: instance records, motion words, the pixel filter and colors."""
