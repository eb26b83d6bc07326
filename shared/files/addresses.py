"""Keeps the secrets of an address apart from it: its password, and the parameters that sign it.

Everything that worldreel stores or prints has the public address. The process remembers the signed one, and uses it only for
requests.
"""

import re
from urllib.parse import unquote

_PARTS = re.compile(
    r"(?P<scheme>[a-z][a-z0-9+]*://)(?:(?P<login>[^/?#]*)@)?(?P<path>[^?]*)(?:\?(?P<query>[^#]*))?(?P<fragment>.*)",
    re.DOTALL,
)
_SECRET = re.compile(r"x-(amz|goog)-.*|awsaccesskeyid|googleaccessid|signature|sig|access_token|api_?key|password")
"""Matches the parameters that never name a video, in lower case."""
_WITH_SIGNATURE = {
    "x-amz-signature": re.compile(r"x-id|response-.*"),
    "x-goog-signature": re.compile(r"response-.*"),
    "signature": re.compile(r"expires|policy|key-pair-id|keyname|urlprefix|response-.*"),
    "sig": re.compile(r"s(v|s|rt|r|p|e|t|i|pr|ip|dd|es|cid|[au]oid|duoid)|sk(oid|tid|dutid|t|e|s|v)|rsc[cdelt]"),
}
"""By the parameter that holds a signature: those that are part of it. Elsewhere they may name a video."""

_signed: dict[str, str] = {}
"""The signed addresses that this process was given, by their public address."""


def public(uri: str) -> str:
    """The URI without a login and without signing parameters. Other parameters stay, because they may name the video."""
    if ("@" not in uri and "?" not in uri) or (parts := _PARTS.fullmatch(uri)) is None:
        return uri
    query = "" if parts["query"] is None else f"?{parts['query']}"
    if query and parts["scheme"] in ("http://", "https://"):  # in a bucket, a question mark is part of the key
        kept = _naming_parameters(parts["query"].split("&"))
        query = f"?{'&'.join(kept)}" if kept else ""
    return f"{parts['scheme']}{parts['path']}{query}{parts['fragment']}"


def remember(uri: str) -> str:
    """Returns the public address. If it differs, this process reads it through `uri` from now on."""
    if (address := public(uri)) != uri:
        _signed[address] = uri
    return address


def signed(uri: str) -> str:
    """The address to request for a public one."""
    return _signed.get(uri, uri)


def redact(text: str, uri: str) -> str:
    """The text without the secrets of this address."""
    address = signed(uri)
    if address == public(address):
        return text
    text = text.replace(address, public(address))
    parts = _PARTS.fullmatch(address)
    assert parts is not None
    if login := parts["login"]:  # libraries quote a part of the address
        password = login.rpartition(":")[2]
        text = text.replace(f"{password}@", "").replace(f"{unquote(password)}@", "")
    return text


def _naming_parameters(parameters: list[str]) -> list[str]:
    names = [unquote(parameter.partition("=")[0]).lower() for parameter in parameters]
    signing = [_SECRET, *(_WITH_SIGNATURE[name] for name in names if name in _WITH_SIGNATURE)]
    return [each for each, name in zip(parameters, names) if not any(kind.fullmatch(name) for kind in signing)]
