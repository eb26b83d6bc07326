"""Class names of objects that can move, as detectors trained on COCO, Objects365 and similar datasets spell them."""

DEFORMABLE = frozenset(
    {
        "person",
        "animal",
        "bird",
        "cat",
        "dog",
        "horse",
        "sheep",
        "cow",
        "elephant",
        "bear",
        "zebra",
        "giraffe",
        "kite",
        "pet",
        "balloon",
    }
)
"""The classes whose motion is not rigid."""

_VEHICLES = {
    "bicycle",
    "car",
    "van",
    "motorcycle",
    "motorbike",
    "airplane",
    "aeroplane",
    "bus",
    "train",
    "truck",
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
