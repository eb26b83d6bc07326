"""Class names of objects that can move, as detectors trained on COCO, Objects365 and similar datasets spell them."""

LIVING = frozenset(
    {"person", "animal", "pet", "bird", "cat", "dog", "horse", "sheep", "cow", "elephant", "bear", "zebra", "giraffe"}
)
"""People and animals, which count as static only if the video shows that they stand still."""

DEFORMABLE = LIVING | {"kite", "balloon"}
"""The classes whose motion is not rigid."""

CARS = frozenset({"car", "van", "bus", "truck"})
"""The road vehicles with a closed body."""

_VEHICLES = CARS | {
    "bicycle",
    "motorcycle",
    "motorbike",
    "airplane",
    "aeroplane",
    "train",
    "boat",
    "vehicle",
}
_EQUIPMENT = {
    "frisbee",
    "skis",
    "snowboard",
    "sports ball",
    "ball",
    "skateboard",
    "surfboard",
    "tennis racket",
    "baseball bat",
}

MOVABLE = DEFORMABLE | _VEHICLES | _EQUIPMENT
"""The classes that the detector looks for. Other objects, such as a cup in a hand, are found by their motion."""
