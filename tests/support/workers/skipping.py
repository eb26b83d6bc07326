"""A worker that starts without some of its stages."""

from typing import Any

from worldreel.pipelines.engine.tasks import StagesNotLoaded, Task


class SkippingWorker:
    """A test worker that reports which labeling stages it did not load, and raises if a task needs one of them."""

    def __init__(self, skipped_stages: tuple[str, ...]) -> None:
        self._skipped_stages = skipped_stages

    def __call__(self, task: Task) -> dict[str, Any]:
        if task.arguments.get("needs") in self._skipped_stages:
            raise StagesNotLoaded([task.arguments["needs"]])
        return {"skipped": self._skipped_stages}
