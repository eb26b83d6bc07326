"""What is remembered of a folder in a bucket."""

import random

import pytest

from worldreel.shared import files
from worldreel.shared.files import memo
from worldreel.shared.files.lock import Lock


@pytest.mark.slow
def test_a_process_sees_its_own_changes(bucket):
    uris = [f"{bucket}/out/{name}" for name in ("a", "ab", "manifest/a", "other/a")]
    expected = {}
    rng = random.Random(0)
    with memo.remembered(f"{bucket}/out", "manifest"):
        for number in range(20):
            uri, to = rng.sample(uris, 2)
            action = rng.choice(("write", "move", "remove")) if uri in expected else "write"
            if action == "write":
                expected[uri] = bytes(number + 1)
                files.write_whole(uri, expected[uri])
            elif action == "move":
                expected[to] = expected.pop(uri)
                files.move(uri, to)
            else:
                del expected[uri]
                files.remove(uri)
            assert {each: files.read_bytes(each) for each in uris if files.exists(each)} == expected


def test_taking_the_lock_shows_what_the_last_holder_wrote(bucket):
    uri = f"{bucket}/out/recipe.yaml"
    files.write_whole(uri, b"old")
    with memo.remembered(f"{bucket}/out"):
        assert files.read_bytes(uri) == b"old"
        filesystem, path = files.resolve(uri)
        with filesystem.open_output_stream(path) as of_another_process:
            of_another_process.write(b"new")
        with Lock(f"{bucket}/out"):
            assert files.read_bytes(uri) == b"new"
