"""Encodes clips as the releases did that stored neither their origins nor the source of their scale."""

from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.shards.members import seal, unseal


def encode_without_origins(clip: AnnotatedClip) -> dict[str, bytes]:
    members = shards.encode(clip, shards.Store())
    metadata = unseal(members["json"])
    del metadata["origins"], metadata["scale_source"]
    return members | {"json": seal(metadata)}
