"""The options `fleet`: how `annotate` uses its machines.

They change no label; the first two decide which clips share a shard.
"""

from typing import Annotated, Literal

from pydantic import Field

from ...shared.config import Config
from ...shared.files.buckets import PATIENCE_SECONDS


class Fleet(Config):
    """The number of worker processes, their limits on time and memory, and retries. These options do not change any
    label, except slightly through `geometry`."""

    videos_per_shard: Annotated[int, Field(ge=1)] = 64
    """Videos are processed in batches of this size. Only clips from the same batch are stored in the same shard (tar
    file)."""
    clips_per_shard: Annotated[int, Field(ge=1)] = 64
    """The largest number of clips in one shard (tar file). A video with more clips than this gets its own shards."""

    workers: Annotated[int, Field(ge=1)] | None = None
    """The total number of worker processes that label clips, on all machines together. With null, worldreel starts as
    many as the cores, memory and GPUs allow. If you set this on a GPU cluster, set `workers_per_gpu` too."""
    workers_per_gpu: Annotated[int, Field(ge=1)] | None = None
    """How many workers share each GPU. To stay busy, it needs at least 10 with `open`, and two or three with
    `paper`. With null, it gets as many as the machine's cores and memory allow: up to 18, or three if it runs
    GeometryCrafter. However, null means two if you set `workers` on a cluster, or if the workers do not share their
    networks."""
    share_networks: bool | None = None
    """Whether several workers use the same loaded networks, which saves memory. With null, only networks on a GPU are
    shared. With true, networks on the CPU are shared too, but only one of them runs at a time. With false, each worker
    loads its own networks."""
    geometry: Literal["cpu", "gpu"] = "cpu"
    """Where the workers refine flow, align depth, propagate masks and compute scene flow. `gpu` uses the GPU of their
    networks, and needs a recipe that has one. Its labels differ slightly from a CPU's, but you can switch without
    `--redo`. A worker that finds the GPU full finishes its clip on the CPU. See
    [how to compare both](../first-gpu-hour.md#before-a-large-job)."""
    cpu_workers: Annotated[int, Field(ge=1)] | None = None
    """The number of extra processes that only cut videos and write shards. They are started only if the recipe uses
    GPUs. With null, each free core gets one such process, up to four per GPU."""
    cpus: Annotated[float, Field(gt=0)] | None = None
    """The number of CPU cores that each worker reserves. With null, a worker reserves as many cores as the most
    demanding labeling method asks for, in options such as `depth.cpus`."""
    recycle_after: Annotated[int, Field(ge=1)] = 500
    """A worker process is restarted after this many tasks, to free memory that libraries have leaked."""

    clip_timeout_s: Annotated[float, Field(gt=0)] = 1800.0
    """The time limit for labeling one clip, in seconds. If it is exceeded, the worker is killed and the attempt counts
    as failed."""
    video_timeout_s: Annotated[float, Field(gt=0)] = 3600.0
    """Cutting a video or writing a shard is aborted if it makes no progress for this many seconds."""
    start_timeout_s: Annotated[float, Field(gt=0)] = 900.0
    """The time limit for a worker to load its networks, in seconds."""
    worker_gib: Annotated[float, Field(gt=0)] = 32.0
    """The memory limit of one worker, in GiB. A worker that exceeds this limit, or 80 % of its machine's memory, is
    killed, and the attempt counts as failed."""
    in_flight_gib: Annotated[float, Field(gt=0)] | None = None
    """The estimated memory, in GiB, that all clips in progress on one machine may use together. Further clips wait, but
    at least one clip always runs. With null, the limit is half of the machine's memory."""
    scratch: str | None = None
    """The folder in which labeled clips wait until they are packed into a shard. With null, it is `artifacts` in the
    dataset folder, or `~/.cache/worldreel` if a single machine writes to a bucket."""
    scratch_gib: Annotated[float, Field(gt=0)] = 200.0
    """No new videos are started while the clips in the `scratch` folder take more than this many GiB. The limit does
    not apply if that folder is in a bucket."""

    attempts: Annotated[int, Field(ge=1)] = 3
    """How often a clip is tried before it is recorded as failed. This covers errors, crashes, timeouts and lack of
    memory. Invalid input, such as a corrupt file, is not retried."""
    storage_patience_s: Annotated[float, Field(ge=0)] = PATIENCE_SECONDS
    """For how many seconds `annotate` retries storage that is full, unreachable or denies access. It then stops, and
    you can resume it later."""
    max_failure_share: Annotated[float, Field(gt=0, le=1)] = 0.5
    """`annotate` stops if more than this fraction of the last 50 tasks failed in the same way, because that suggests a
    problem with the setup. With 1, it never stops for this reason."""
