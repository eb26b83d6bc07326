"""The in-memory cache of a bucket's listings and small files."""

import random

import pytest

from worldreel.shared import files
from worldreel.shared.files import memo
from worldreel.shared.files.lock import Lock


@pytest.mark.slow
def test_bucket_cache_reflects_the_writes_moves_and_removals_of_this_process(bucket):
    uris = [f"{bucket}/out/{name}" for name in ("a", "ab", "manifest/a", "other/a")]
    expected = {}
    rng = random.Random(0)

    with memo.remembered(f"{bucket}/out", "manifest"):
        for number in range(20):
            uri, destination = rng.sample(uris, 2)
            action = rng.choice(("write", "move", "remove")) if uri in expected else "write"
            if action == "write":
                expected[uri] = bytes(number + 1)
                files.write_whole(uri, expected[uri])
            elif action == "move":
                expected[destination] = expected.pop(uri)
                files.move(uri, destination)
            else:
                del expected[uri]
                files.remove(uri)
            assert {path: files.read_bytes(path) for path in uris if files.exists(path)} == expected


def test_taking_the_folder_lock_invalidates_the_bucket_cache(bucket):
    uri = f"{bucket}/out/recipe.yaml"
    files.write_whole(uri, b"old")
    with memo.remembered(f"{bucket}/out"):
        assert files.read_bytes(uri) == b"old"

        filesystem, path = files.resolve(uri)
        with filesystem.open_output_stream(path) as of_another_process:
            of_another_process.write(b"new")

        with Lock(f"{bucket}/out"):
            assert files.read_bytes(uri) == b"new"
