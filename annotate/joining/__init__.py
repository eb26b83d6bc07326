"""Joins the stored clips of a shot into one world, with one camera path and one scale."""
