"""A worker of `publish` that crashes. Its module imports little, so that its processes start quickly."""

import os
from typing import Any

from worldreel.pipelines.engine.tasks import Task
from worldreel.pipelines.export.publish.staged_rows import PlannedClip
from worldreel.pipelines.export.publish.worker import Publisher


class CrashingPublisher(Publisher):
    """Ends its process in every task that has the clip c1."""

    def __call__(self, task: Task) -> dict[str, Any]:
        if any(PlannedClip(*fields).id == "c1" for fields in task.arguments["clips"]):
            os._exit(3)
        return super().__call__(task)
