"""Decides whether one clip and each of its labels pass, and gives the reasons."""
