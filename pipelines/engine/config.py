"""The options `fleet`: how `annotate` uses its machines. They change no label; the first two decide which clips share a shard."""

from typing import Annotated

from pydantic import Field

from ...shared.config import Config
from ...shared.files.buckets import PATIENCE_SECONDS


class Fleet(Config):
    """Workers, their limits, and when annotation stops."""

    videos_per_shard: Annotated[int, Field(ge=1)] = 64
    """The number of videos whose clips may share a shard."""
    clips_per_shard: Annotated[int, Field(ge=1)] = 64
    """The most clips in a shard. A video with more gets shards of its own. A shard is committed once its clips are finished."""

    workers: Annotated[int, Field(ge=1)] | None = None
    """The number of processes that annotate clips. None: as many as fit and help."""
    workers_per_gpu: Annotated[int, Field(ge=1)] | None = None
    """How many workers share a GPU, and one copy of the networks on it. None: as many as the GPU's part of the machine's cores and
    memory allows, at most 18; two if each worker must load networks of its own, and on a cluster if `workers` is set."""
    share_networks: bool | None = None
    """Whether one process holds the networks for several workers. None: the networks on a GPU. True: also those on the CPU, which
    saves memory, but runs only one of them at a time. False: each worker loads its own."""
    cpu_workers: Annotated[int, Field(ge=1)] | None = None
    """The number of further processes that cut videos and pack shards when the workers use GPUs. None: one for each free core,
    at most four for each GPU."""
    cpus: Annotated[float, Field(gt=0)] | None = None
    """The cores that each worker reserves. None: as many as its stages ask for."""
    recycle_after: Annotated[int, Field(ge=1)] = 500
    """A worker process is restarted after this many tasks, because libraries leak memory."""

    clip_timeout_s: Annotated[float, Field(gt=0)] = 1800.0
    """The time limit for annotating one clip. After it, the worker is killed and the attempt has failed."""
    video_timeout_s: Annotated[float, Field(gt=0)] = 3600.0
    """How long cutting a video or packing a shard may make no progress. The whole task may take longer."""
    start_timeout_s: Annotated[float, Field(gt=0)] = 900.0
    """The time limit for a worker to load its models."""
    worker_gib: Annotated[float, Field(gt=0)] = 32.0
    """A worker that uses more memory than this, or more than 80 % of its machine's, is killed, and the attempt has failed."""
    in_flight_gib: Annotated[float, Field(gt=0)] | None = None
    """The limit on the estimated memory of a machine's concurrent tasks. None: half of its memory. One task always runs."""
    scratch: str | None = None
    """The folder in which finished clips wait until their shard is packed. None: OUT/artifacts, or `~/.cache/worldreel` if OUT is
    a bucket and there is no cluster."""
    scratch_gib: Annotated[float, Field(gt=0)] = 200.0
    """No further videos are started while finished clips take more than this in the scratch folder, unless that is a bucket."""

    attempts: Annotated[int, Field(ge=1)] = 3
    """A clip is quarantined after this many crashes, timeouts or errors. Invalid input, such as a corrupt file, is not retried."""
    storage_patience_s: Annotated[float, Field(ge=0)] = PATIENCE_SECONDS
    """How long `annotate` waits for storage that denies access or is full, busy or unreachable. Then it stops, and can resume."""
    max_failure_share: Annotated[float, Field(gt=0, le=1)] = 0.5
    """If more than this share of the last 50 tasks fail in the same way, `annotate` stops and names the failure."""
