"""Lets one time range of a video be cut before the others, so that only one worker fills their `VideoCache`."""

from ...engine.tasks import PendingTask


class FirstRanges:
    """Holds back the cutting of a video's time ranges until that of the first one has ended."""

    def __init__(self) -> None:
        self._ranges: dict[str, list[PendingTask]] = {}
        """By the URI of their video: the task that goes first, followed by those that wait for it."""

    def hold_back(self, pending: PendingTask) -> bool:
        """Keeps a new task and returns True if another range of its video goes first. A retry is never kept."""
        if "cache_folder" not in pending.task.arguments or pending.began:
            return False
        ranges = self._ranges.setdefault(pending.uri, [])
        ranges.append(pending)
        return len(ranges) > 1

    def release(self, ended: PendingTask) -> list[PendingTask]:
        """Returns the tasks that have waited for this one, which has succeeded or has been given up."""
        ranges = self._ranges.get(ended.uri)
        return self._ranges.pop(ended.uri)[1:] if ranges and ranges[0] is ended else []
