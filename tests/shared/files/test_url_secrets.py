"""An address is secret unless it is known to be harmless."""

import random
import string
from urllib.parse import quote

import pytest

from worldreel.shared.files import url_secrets

SIGNATURES = {
    "s3": "X-Amz-Algorithm=AWS4&X-Amz-Credential={0}%2F1&X-Amz-Security-Token={0}&X-Amz-Signature={0}&x-id=GetObject",
    "s3_v2": "AWSAccessKeyId={0}&Expires={0}&Signature={0}&x-amz-security-token={0}",
    "google": "X-Goog-Algorithm=G&X-Goog-Credential={0}&x-goog-signature={0}",
    "google_v2": "GoogleAccessId={0}&Expires={0}&Signature={0}",
    "cloudfront": "Policy={0}&Signature={0}&Key-Pair-Id={0}",
    "azure": "sp=r&st={0}&se={0}&spr=https&sv=2022-11-02&sr=b&skoid={0}&sig={0}%3D",
    "alibaba": "x-oss-signature-version=OSS4&x-oss-date={0}&x-oss-expires=60&x-oss-credential={0}&x-oss-signature={0}",
    "alibaba_v1": "OSSAccessKeyId={0}&Expires={0}&Signature={0}&security-token={0}",
    "tencent": "q-sign-algorithm=sha1&q-ak={0}&q-sign-time={0};1&q-key-time={0};1&q-header-list=host&q-url-param-list="
    "&q-signature={0}&x-cos-security-token={0}",
}


@pytest.mark.parametrize("store", SIGNATURES)
def test_a_known_signature_leaves_no_trace(store: str) -> None:
    signature = SIGNATURES[store].format("SECRET")
    assert url_secrets.public(f"https://host/a.mp4?{signature}") == "https://host/a.mp4"
    assert url_secrets.public(f"https://host/a.mp4?versionId=3&{signature}") == "https://host/a.mp4?versionId=3"


def test_no_secret_is_public_and_different_videos_stay_different() -> None:
    rng = random.Random(0)

    def word() -> str:
        return "".join(rng.choices(string.ascii_letters, k=12))

    for _ in range(2000):
        secret = word()
        other = word()
        name = word()
        start = rng.choice(["", "12", secret]) + "".join(rng.choices("/?#@:%", k=rng.randrange(3)))
        login = rng.choice(["", f"{secret}@", f"me:{start}{secret}@"])
        host = rng.choice(["videos.example", "127.0.0.1:8000", "[::1]:80"])
        rest = rng.choice(
            ["?{name}={0}", "?v=1&{name}={0}", "?{0}", "?id=5;{name}={0}", "#{name}={0}", "?id={inner}{0}"]
        )
        rest = rest.replace("{name}", name).replace("{inner}", quote("https://cdn/a?t="))
        one, two = (f"https://{login}{host}/a.mp4{rest.format(each)}" for each in (secret, other))
        public = url_secrets.public(one)
        assert public.startswith(f"https://{host}/a.mp4?"), one
        assert secret not in public + url_secrets.redact(f"{one}: is gone, see '{one}'."), one
        assert public != url_secrets.public(two), one
        assert url_secrets.public(public) == public, one


@pytest.mark.parametrize(
    "uri",
    [
        "https://host/get?id=5&v=a-b_c&dl=1",
        "https://host/me@home/a.mp4",
        "http://127.0.0.1:80/me@home.example/a.mp4",
        "http://store:9000/@me/a@2x.mp4",
        "https://host/a.tar/b.mp4#512+2048",
        "s3://b/a?sig=1.mp4",
        "/a@b/c?sig=1",
    ],
)
def test_what_only_looks_like_a_secret_stays(uri: str) -> None:
    assert url_secrets.public(uri) == uri


def test_what_may_be_a_password_or_a_path_is_hidden_and_requested_as_it_is() -> None:
    one, two = (f"http://store:9000/{name}@home.example/a.mp4" for name in ("alice", "bob"))
    assert "alice" not in url_secrets.public(one)
    assert url_secrets.public(one) != url_secrets.public(two)
    assert url_secrets.split_login(one) == ("", one)


def test_the_message_of_an_earlier_release_loses_the_password() -> None:
    said = url_secrets.redact("https://me:pa/ss@host/a.mp4: not a valid address (nonnumeric port: 'pa')")
    assert said == "https://host/a.mp4: not a valid address"
