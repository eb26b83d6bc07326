"""Implements `worldreel demo`, which runs the main commands on sample videos and shows the results on a web page."""
