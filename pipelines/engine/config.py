"""How a run is spread over machines. No option here changes a label; the first two decide how clips are grouped into shards."""

from typing import Annotated

from pydantic import Field

from shared.buckets import PATIENCE_SECONDS
from shared.config import Config


class Fleet(Config):
    """Workers, their limits, and when a run stops."""

    videos_per_shard: Annotated[int, Field(ge=1)] = 16
    """Videos that are committed together."""
    clips_per_shard: Annotated[int, Field(ge=1)] = 64
    """A shard with more annotated clips than this becomes several tar files."""

    workers: Annotated[int, Field(ge=1)] | None = None
    """Processes that annotate; None: as many as fit."""
    workers_per_gpu: Annotated[int, Field(ge=1)] | None = None
    """How many workers share a GPU. Each loads its own copy of the networks, and one uses the GPU while the others do their CPU
    work. None: as many as the cores, the memory and the GPU's memory allow; two on a cluster, and for networks of unknown size."""
    cpu_workers: Annotated[int, Field(ge=1)] | None = None
    """Processes that cut, screen and pack beside workers with GPUs; None: one for each CPU left. Without GPUs, workers do all."""
    cpus: Annotated[float, Field(gt=0)] | None = None
    """Of one worker; None: what its annotators need."""
    recycle_after: Annotated[int, Field(ge=1)] = 500
    """After so many tasks a worker process is replaced by a fresh one, because libraries leak memory."""

    clip_timeout_s: Annotated[float, Field(gt=0)] = 1800.0
    """For annotating one clip. After that its worker is killed."""
    video_timeout_s: Annotated[float, Field(gt=0)] = 3600.0
    """While a video is cut or a shard is packed: the longest time in which nothing moves on. Long videos may take longer."""
    start_timeout_s: Annotated[float, Field(gt=0)] = 900.0
    """For a worker to load its models."""
    worker_gib: Annotated[float, Field(gt=0)] = 32.0
    """A worker process that takes more (or more than 80 % of its machine's memory) is killed: the clip is at fault."""
    in_flight_gib: Annotated[float, Field(gt=0)] | None = None
    """Estimated memory of all tasks that run at once on a machine; None: half of its memory. One task always runs."""
    scratch: str | None = None
    """Folder where finished clips wait for their shard. None: OUT/artifacts, or `~/.cache/worldreel` if OUT is a bucket and there
    is no cluster."""
    scratch_gib: Annotated[float, Field(gt=0)] = 200.0
    """While finished clips that wait for their shard take more than this, no new shard is begun."""

    attempts: Annotated[int, Field(ge=1)] = 3
    """After so many crashes, timeouts or errors a clip is quarantined. A refusal (not a video) is final at once."""
    storage_patience_s: Annotated[float, Field(ge=0)] = PATIENCE_SECONDS
    """How long a run waits for storage that denies access, is full, busy or out of reach. Then it stops, and the same command goes
    on."""
    max_failure_share: Annotated[float, Field(gt=0, le=1)] = 0.5
    """If more than this share of the last 50 tasks fail in the same way, the run is aborted and says which."""
