"""Uploads datasets and models to the Hugging Face Hub, and downloads models by their names."""

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Literal

from ...shared.config import digest
from ...shared.errors import InputError
from ...shared.files import denials, paths
from ...shared.output import kinds, record
from ...shared.process import messages
from ...shared.process.terminal import number
from . import upgrade

Kind = Literal["dataset", "model"]
_PREFIXES = {"dataset": "hf://datasets/", "model": "hf://"}
_NAME = re.compile(r"(?!.*(--|\.\.))\w[\w.-]*/\w[\w.-]*", re.ASCII)
"""USER/NAME, as the hub allows it."""
PREVIEWS = "previews.jpg"
"""The image on the card of a published dataset."""
CARD = "README.md"
LOCAL_FILES = (f"{record.FOLDER}/*", ".cache/*", "*__pycache__/*")
"""Patterns of what is never published: a folder's record, and the caches of the Hub's client and of Python."""
_SEAL = "\n<!-- worldreel replaces this card only while it has the checksum "


def parse_repository(dest: str, kind: Kind) -> str | None:
    """Extracts USER/NAME from an `hf://` address, or returns None if `dest` is a folder.

    Raises InputError if the address is not valid for this kind of repository.
    """
    if not dest.startswith("hf://"):
        return None
    name = dest.removeprefix(_PREFIXES[kind]).rstrip("/")
    if not dest.startswith(_PREFIXES[kind]) or not _NAME.fullmatch(name):
        raise InputError(f"{dest}: is not the address of a {kind} on the hub, expected {_PREFIXES[kind]}USER/NAME")
    return name


def create(name: str, kind: Kind, *, private: bool | None = None) -> None:
    """Creates a repository on the Hugging Face Hub unless it exists. Call it first, to fail before any long work.

    A new repository is private unless `private` is False. An existing one keeps its visibility.

    Raises InputError if the Hub cannot be used, if `private` is True and the repository is public, or if it has a
    README.md that the user wrote or edited.
    """
    from huggingface_hub import HfApi, constants, get_token

    if not constants.HF_HUB_OFFLINE and get_token() is None:
        raise InputError(
            f"{name}: no token for the hub was found: log in with `hf auth login` or set HF_TOKEN; --dry-run needs none"
        )

    with _explain_errors(name):
        HfApi().create_repo(name, repo_type=kind, private=private is not False, exist_ok=True)
        is_private = HfApi().repo_info(name, repo_type=kind).private
        if private and not is_private:
            raise InputError(
                f"{name}: exists on the hub and is public, but --private was given: make it private in its settings "
                "there, or choose another name"
            )
        if is_private and not private:
            messages.note(f"{name} is private. You can make it public in its settings on the Hub.")

        if HfApi().file_exists(name, CARD, repo_type=kind):
            card = Path(HfApi().hf_hub_download(name, CARD, repo_type=kind)).read_bytes()
            if card != append_checksum(card.decode(errors="replace").partition(_SEAL)[0]) and not upgrade.is_old_card(
                card
            ):
                problem = f"its {CARD} is not as worldreel wrote it, and would be replaced"
                raise InputError(f"{name}: {problem}; rename that file on the hub, or choose another name")


def append_checksum(card: str) -> bytes:
    """Appends a checksum to a README as a comment, so that a later upload can tell whether somebody has edited it."""
    return f"{card}{_SEAL}{digest(card)} -->\n".encode()


def upload(folder: str | Path, name: str, kind: Kind, extra: Mapping[str, bytes] = {}) -> None:
    """Uploads a folder to a Hugging Face repository, and deletes the shards there that the folder no longer has.

    `extra` holds files by their paths, which are sent in place of the folder's own. An interrupted upload continues
    when it is repeated.
    """
    from huggingface_hub import HfApi

    api: Any = HfApi()

    # Newer versions of huggingface_hub have only `upload_folder`, which resumes too.
    send = getattr(api, "upload_large_folder", api.upload_folder)
    with _explain_errors(name, "run the same command again: what has arrived is not sent again"):
        send(repo_id=name, folder_path=folder, repo_type=kind, ignore_patterns=[*LOCAL_FILES, *extra])
        for path, content in extra.items():
            api.upload_file(path_or_fileobj=content, path_in_repo=path, repo_id=name, repo_type=kind)

        stale_files = [path for path in _list_shard_files(name, kind) if not Path(folder, path).exists()]
        if stale_files:
            if not Path(folder, PREVIEWS).exists():  # the earlier image may show a clip of those shards
                stale_files.append(PREVIEWS)
            api.delete_files(name, stale_files, repo_type=kind)


def warn_about_history(name: str, num_withdrawn: int) -> None:
    """Says that a dataset repository's earlier commits still hold withdrawn clips, and how its owner erases them."""
    squash = f"import huggingface_hub; huggingface_hub.super_squash_history('{name}', repo_type='dataset')"
    messages.warning(
        f"The history of {name} on the Hub still holds {number(num_withdrawn, 'withdrawn clip')}, for everyone who "
        "can read the repository. This command erases its whole history, and cannot be undone:",
        f'`python -c "{squash}"`',
    )


def fetch_indexes(name: str, uploaded_folder: str) -> Iterator[str]:
    """Yields a local path of each shard index in a dataset repository. Those in `uploaded_folder` need no download."""
    from huggingface_hub import HfApi

    with _explain_errors(name):
        for path in _list_shard_files(name, "dataset"):
            if path.endswith(".parquet"):
                uploaded = Path(uploaded_folder, path)
                yield str(uploaded) if uploaded.exists() else HfApi().hf_hub_download(name, path, repo_type="dataset")


def _list_shard_files(name: str, kind: Kind) -> list[str]:
    from huggingface_hub import HfApi

    return [path for path in HfApi().list_repo_files(name, repo_type=kind) if path.startswith("shards/clips-")]


def model_folder(run: str) -> paths.AnyPath:
    """Resolves `run` to the folder of a training run or a model, which is downloaded from the Hub if necessary.

    `run` is a folder, `USER/NAME` or `hf://USER/NAME`. An existing folder takes precedence.
    """
    name = run.removeprefix("hf://")
    folder = Path(run) if run.startswith("hf://") else paths.of(run)
    if not folder.exists() and _NAME.fullmatch(name):
        from huggingface_hub import snapshot_download

        with _explain_errors(name, f"{run} is not a folder on this machine either"):
            try:
                folder = Path(snapshot_download(name))
            except OSError as error:
                raise denials.explain_hub_denial(name, error) or error from None
    if not (folder / "recipe.yaml").exists() and not kinds.holds_model(str(folder)):
        raise InputError(f"{folder}: holds no recipe.yaml and no model, expected a folder that `worldreel train` wrote")
    return folder


def was_downloaded(model: str) -> bool:
    """Returns whether `NAME` or `NAME@REVISION` is in the Hugging Face cache. If not, it may be a folder's path."""
    from huggingface_hub import try_to_load_from_cache

    name, _, revision = model.partition("@")
    if _NAME.fullmatch(name) is None:
        return False
    return isinstance(try_to_load_from_cache(name, "transformer/config.json", revision=revision or None), str)


@contextmanager
def _explain_errors(name: str, advice: str = "") -> Iterator[None]:
    """Turns network and permission errors of the Hugging Face client into an InputError of one sentence."""
    from huggingface_hub import constants
    from huggingface_hub.errors import RepositoryNotFoundError

    try:
        yield
    except Exception as error:
        if isinstance(error, ValueError) or getattr(error, "filename", None):  # not the hub's, but a file's
            raise

        status = getattr(getattr(error, "response", None), "status_code", None)
        reason = getattr(error, "server_message", None) or str(error).strip() or type(error).__name__
        reason = reason.splitlines()[0]

        if constants.HF_HUB_OFFLINE:
            reason = "the hub was not asked, because HF_HUB_OFFLINE is set"
        elif isinstance(error, RepositoryNotFoundError):
            reason = "the hub has no repository of this name, or your token may not read it"
        elif status == 401:
            reason = "the hub does not know your token: log in with `hf auth login`, or set HF_TOKEN"
        elif status == 403:
            reason = f"your token may not do this ({reason}): use one with write access to {name.partition('/')[0]}"
        elif status is None:
            reason = f"the hub at {constants.ENDPOINT} cannot be reached ({reason})"
        else:
            reason = f"the hub refused ({reason})"
        raise InputError("; ".join(filter(None, (f"{name}: {reason}", advice)))) from error
