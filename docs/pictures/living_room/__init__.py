"""The synthetic video of the README's animation, in which a figure walks through a furnished room.

Lengths are in meters. x points right, y down and z towards the back wall. The floor is at y = 0.
"""
