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
def test_public_url_drops_the_signatures_of_known_cloud_stores(store: str) -> None:
    signature = SIGNATURES[store].format("SECRET")
    assert url_secrets.public(f"https://host/a.mp4?{signature}") == "https://host/a.mp4"
    assert url_secrets.public(f"https://host/a.mp4?versionId=3&{signature}") == "https://host/a.mp4?versionId=3"


def test_redacted_random_urls_hide_their_secrets_and_stay_distinct() -> None:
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
        url, other_url = (f"https://{login}{host}/a.mp4{rest.format(token)}" for token in (secret, other))

        public = url_secrets.public(url)
        assert public.startswith(f"https://{host}/a.mp4?"), url
        assert secret not in public + url_secrets.redact(f"{url}: is gone, see '{url}'."), url
        assert public != url_secrets.public(other_url), url
        assert url_secrets.public(public) == public, url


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
def test_uri_without_secrets_is_not_changed_by_redaction(uri: str) -> None:
    assert url_secrets.public(uri) == uri


def test_ambiguous_login_is_redacted_but_requested_as_a_path() -> None:
    url, other_url = (f"http://store:9000/{name}@home.example/a.mp4" for name in ("alice", "bob"))
    assert "alice" not in url_secrets.public(url)
    assert url_secrets.public(url) != url_secrets.public(other_url)
    assert url_secrets.split_login(url) == ("", url)


def test_redact_removes_the_password_from_an_old_error_message() -> None:
    message = url_secrets.redact("https://me:pa/ss@host/a.mp4: not a valid address (nonnumeric port: 'pa')")
    assert message == "https://host/a.mp4: not a valid address"
