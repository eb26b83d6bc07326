"""Which parts of an address are secret."""

import pytest

from shared.files import addresses


@pytest.mark.parametrize(
    ("secret", "kept"),
    [
        (
            "X-Amz-Algorithm=AWS4&X-Amz-Credential=K%2F1&X-Amz-Date=1&X-Amz-Security-Token=t&X-Amz-Signature=s&x-id=GetObject",
            "",
        ),
        ("AWSAccessKeyId=K&Expires=1&Signature=s&x-amz-security-token=t", "versionId=3"),
        ("X-Goog-Algorithm=G&X-Goog-Credential=K&x-goog-signature=s", "generation=7"),
        ("GoogleAccessId=K&Expires=1&Signature=s", ""),
        ("Policy=p&Signature=s&Key-Pair-Id=K", "id=5"),
        ("sp=r&st=1&se=2&spr=https&sv=2022-11-02&sr=b&skoid=o&sig=s%3D", "snapshot=4"),
    ],
)
def test_signing_parameters_go_and_those_that_name_the_video_stay(secret: str, kept: str) -> None:
    query = "&".join(filter(None, (kept, secret)))
    assert addresses.public(f"https://host/a.mp4?{query}") == f"https://host/a.mp4?{kept}".rstrip("?")


@pytest.mark.parametrize(
    "uri",
    [
        "https://host/get?st=3&se=4&expires=5&policy=a",
        "https://host/me@home/a.mp4",
        "s3://b/a?sig=1.mp4",
        "/a@b/c?sig=1",
    ],
)
def test_what_only_looks_like_a_secret_stays(uri: str) -> None:
    assert addresses.public(uri) == uri


def test_a_login_goes_from_addresses_and_from_messages() -> None:
    address = "https://me:p@ss@host/a.mp4"
    assert addresses.public(address) == "https://host/a.mp4"
    said = addresses.redact(f"{address}: not valid (nonnumeric port: 'p@ss@host')", address)
    assert said == "https://host/a.mp4: not valid (nonnumeric port: 'host')"
