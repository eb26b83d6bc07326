"""Measures how far the training cameras of the included model moved and turned, and stores that in its `training.json`.

    python -m tests.benchmarks.shipped_camera_range

The model was trained before runs recorded their camera range. Its data is synthetic, so this script renders a sample of
it again, and counts that sample as training does.
"""

import json

from worldreel.pipelines.train import rooms
from worldreel.train.config.model import SHIPPED
from worldreel.train.data import sample, targets
from worldreel.train.experiments.recipes import SHIPPED_CAMERA
from worldreel.train.saved import camera_range

SAMPLE = {"rooms": range(9000, 9800, 8), "tours": range(10000, 12200, 11)}
"""100 rooms and 200 tours of the third command in the model's README, which is the ratio of that recipe's mixture."""
SIZE = {"frames": 9, "height": 32, "width": 48}
"""Half of the training resolution. The cameras do not depend on it."""


def main() -> None:
    """Measures the camera motion in a sample of the included model's training data, and stores it with the model."""
    trained_range = camera_range.CameraRange()
    for source in rooms.SOURCES:
        for number in SAMPLE.get(source.name, ()):
            batch = sample.collate([targets.from_clip(source.clip(number, **SIZE), *SIZE.values())])
            trained_range.add(camera_range.measure_batch(SHIPPED_CAMERA.model.conditions, batch))

    path = SHIPPED / "model" / "training.json"
    record = json.loads(path.read_text()) | {"camera_range": trained_range.model_dump()}
    path.write_text(json.dumps(record, sort_keys=True) + "\n")
    print(trained_range.extent)


if __name__ == "__main__":
    main()
