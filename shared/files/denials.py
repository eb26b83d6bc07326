"""Finds out whether a server has denied a download. The Hugging Face client hides that inside other errors."""

from collections.abc import Iterator

from ..errors import InputError


class Denied(InputError):
    """A server has refused to give a file to this user. That says nothing about whether the file exists."""


def explain_hub_denial(name: str, error: BaseException) -> Denied | None:
    """Returns an error that says that the Hub has denied the download of `name`, or None if it has not.

    A repository that was not found is no denial, although the Hub answers with the status 401 then too.
    """
    from huggingface_hub.errors import GatedRepoError, RepositoryNotFoundError

    for cause in walk_causes(error):
        is_absent = isinstance(cause, RepositoryNotFoundError) and not isinstance(cause, GatedRepoError)
        if (status := http_status(cause)) in (401, 403, 451) and not is_absent:
            return Denied(
                f"{name}: the Hugging Face Hub, or a proxy, denied the download (HTTP status {status}). Accept the "
                "model's terms on its page and log in with `hf auth login` or HF_TOKEN, or set HF_HUB_OFFLINE=1 to use "
                "only the files that this machine has"
            )
    return None


def http_status(error: BaseException) -> int:
    """Returns the HTTP status code of an error, or 0 if it has none."""
    from . import web

    if isinstance(error, web.Refused | web.Unavailable):
        return error.status
    response = getattr(error, "response", None)
    return getattr(response, "status_code", 0)


def walk_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Yields the error and the chain of errors that caused it, because the hub's client wraps most of them."""
    while error is not None:
        yield error
        error = error.__cause__ or error.__context__
