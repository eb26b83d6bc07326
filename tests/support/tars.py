"""Checks the tar of a shard as a whole. The product checks only the members that it reads."""

from worldreel.shared import files
from worldreel.shared.shards import current
from worldreel.shared.shards.index_file import SHA256_KEY, read_index_metadata


def matches_its_index(folder: files.Uri, name: str) -> bool:
    """Whether a shard's tar has the sha256 that its index states."""
    tar_uri, index_uri = current.uris_of(folder, name)
    return files.hash_content(tar_uri) == read_index_metadata(index_uri)[SHA256_KEY].decode()
