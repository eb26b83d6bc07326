"""Shards: plain WebDataset tars, each with a Parquet index beside it. Only this package knows the tar format.

`x.tar` holds the members of one clip after the other, `{clip_id}.json` first. `x.parquet` has the sha256 of the tar and
one row for each clip (`shared.shards.index`), also for clips that were screened out or failed. `shared.shards.current`
says which shards of a folder are read. The same clips give the same bytes.
"""

from ..config.store import Store
from .artifacts import read_artifact, read_artifact_row, write_artifact
from .current import folder_of
from .index_updates import IndexUpdates
from .members import decode, encode
from .reading import iter_index, read_clip, read_clips, read_index, read_members, read_stored_index, tar_sha256
from .rows import index_row, motion_columns
from .tars import index_plain_tar
from .writing import add_shard, amend, edit_index, write_shard

__all__ = [
    "IndexUpdates",
    "Store",
    "add_shard",
    "amend",
    "decode",
    "edit_index",
    "encode",
    "folder_of",
    "index_plain_tar",
    "index_row",
    "iter_index",
    "motion_columns",
    "read_artifact",
    "read_artifact_row",
    "read_clip",
    "read_clips",
    "read_index",
    "read_members",
    "read_stored_index",
    "tar_sha256",
    "write_artifact",
    "write_shard",
]
