"""Keeps secrets out of stored URLs. A login and all query parameters are secret, unless known to be harmless.

Everything that worldreel stores or prints has the public URL. The process remembers the signed one, and uses it only
for requests.
"""

import hashlib
import re
from urllib.parse import unquote

DIGEST = "worldreel"
"""The query parameter that holds a hash of the removed unknown parameters, so that different URLs stay different."""

_PARTS = re.compile(r"(?P<start>[a-z][a-z0-9+]*://[^?#]*)(?:\?(?P<query>[^#]*))?(?P<fragment>.*)", re.I | re.S)
_HOST = r"(?:[\w.-]+|\[[\w:.%]+\])(?::\d+)?"
_PLAIN_HOST = r"(?:[\w-]+(?:\.[\w-]+)+\.?|localhost|\[[\w:.%]+\])(?::\d+)?"
"""Matches the hosts that cannot be mistaken for the beginning of a login."""
_HARMLESS = re.compile(
    rf"(id|v|video_?id|versionid|generation|snapshot|{DIGEST})=[\w .,:/+-]*|(dl|download|raw)=(1|true)", re.I
)
"""Matches query parameters that are safe to show. Values are checked too, because one may hold a signed URL."""
_SIGNING = re.compile(
    r"x-(amz|goog)-.*|x-(oss|cos|obs|tos)-(?!process).*|q-(ak|sign.*|key-time|.*-list)|(aws|oss)?accesskeyid"
    r"|googleaccessid|signature|sig|(access_|security-)token|api_?key|password"
)
"""Matches query parameters that only grant access. They are not hashed, so a renewed URL keeps its public form."""
_WITH_SIGNATURE = {
    "x-amz-signature": re.compile(r"x-id|response-.*"),
    "x-goog-signature": re.compile(r"response-.*"),
    "signature": re.compile(r"expires|policy|key-pair-id|keyname|urlprefix|response-.*"),
    "sig": re.compile(r"s(v|s|rt|r|p|e|t|i|pr|ip|dd|es|cid|[au]oid|duoid)|sk(oid|tid|dutid|t|e|s|v)|rsc[cdelt]"),
}
"""Maps a signature parameter to those that accompany it. In a URL without that signature, they may identify a video."""

_signed: dict[str, str] = {}
"""The signed addresses that this process was given, by their public address."""


def public(uri: str) -> str:
    """Removes a URL's login, signature and tokens before it is stored or printed. A secret in its path stays.

    Query parameters that are known to be harmless stay. Unknown ones are replaced by their hash, so that the URLs of
    different videos remain different.
    """
    if "://" not in uri or not re.search("[@?#]", uri):
        return uri
    login, address = split_login(uri, if_ambiguous=True)
    if (parts := _PARTS.fullmatch(address)) is None:
        return uri
    if address.startswith(("s3://", "gs://", "file://")):  # there, a question mark is part of the name
        return address

    parameters = _without_signature((parts["query"] or "").split("&"))
    fragment = parts["fragment"]
    kept = [parameter for parameter in parameters if _HARMLESS.fullmatch(unquote(parameter))]
    unknown = sorted(set(parameters) - {"", *kept})
    if not re.fullmatch(r"(#\d+\+\d+)?", fragment):  # only the byte range of a file inside a tar is harmless
        unknown = [*unknown, fragment]
        fragment = ""
    if login != split_login(uri)[0]:  # an ambiguous login may really be a part of the path
        unknown.append(login)

    if unknown:
        kept.append(f"{DIGEST}={hashlib.blake2b(ascii(unknown).encode(), digest_size=8).hexdigest()}")
    return f"{parts['start']}{'?' if kept else ''}{'&'.join(kept)}{fragment}"


def split_login(uri: str, *, if_ambiguous: bool = False) -> tuple[str, str]:
    """Splits a URL into its `user:password` ("" if it has none) and the URL without it.

    People paste passwords that contain `/`, `?` or `#`. Most such URLs then have no valid host, so the login extends to
    a later `@`. In an ambiguous URL such as `http://me:12/34@example.com/a.mp4`, `me:12` may also be a host with a
    port. It is read as the start of a login only with `if_ambiguous`.
    """
    scheme, _, rest = uri.partition("://")
    authority = re.split("[/?#]", rest, maxsplit=1)[0]
    login_end = authority.rfind("@")
    host = authority[login_end + 1 :]

    before_query = re.split(r"\?[\w.-]+=", rest, maxsplit=1)[0]
    if ":" in authority and not re.fullmatch(_PLAIN_HOST if if_ambiguous else _HOST, host):
        any_host = [] if re.fullmatch(_HOST, host) else [f"@{_HOST}(/|$)"]
        for pattern in (*any_host, f"@{_PLAIN_HOST}/"):  # a plain host wins
            if later := re.compile(pattern).search(before_query, len(authority)):
                login_end = later.start()
    return (rest[:login_end], f"{scheme}://{rest[login_end + 1 :]}") if login_end >= 0 else ("", uri)


def remember(uri: str) -> str:
    """Returns a URL without its secrets, and remembers the full URL for this process's later requests."""
    if (address := public(uri)) != uri:
        _signed[address] = uri
    return address


def signed(uri: str) -> str:
    """Returns the remembered URL with its secrets for a public URL, or else the URL itself."""
    return _signed.get(uri, uri)


def redact(text: str) -> str:
    """Removes the secrets from every URL in a text."""
    text = re.sub(r" \(nonnumeric port: .*\)", "", text)  # earlier releases quoted a password here
    return re.sub(r"\b\w+://\S*[^\s:,;.)'\"]", lambda match: public(match[0]), text)


def _without_signature(parameters: list[str]) -> list[str]:
    """Drops the `name=value` query parameters that belong to a signature or an access token."""
    names = [unquote(parameter.partition("=")[0]).lower() for parameter in parameters]
    signing = [_SIGNING, *(_WITH_SIGNATURE[name] for name in names if name in _WITH_SIGNATURE)]
    return [param for param, name in zip(parameters, names) if not any(pattern.fullmatch(name) for pattern in signing)]
