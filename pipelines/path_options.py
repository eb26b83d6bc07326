"""Validates the recipe options that name files or folders, and recognizes two spellings of the same path."""

import re
from functools import reduce

from ..annotate.cameras.vipe import Vipe
from ..annotate.depth.geometry_crafter import GeometryCrafter
from ..annotate.depth.moge2 import MoGe2
from ..annotate.depth.transformers import Transformers
from ..annotate.flow.sea_raft import SeaRaft
from ..annotate.motion.options import Motion
from ..annotate.text.embedding import Embedding
from ..annotate.text.transformers import TransformersCaptioner
from ..shared import config, files
from ..shared.config import Config
from ..shared.errors import InputError
from ..shared.files import paths, url_secrets
from ..train.config.model import TextConfig
from ..train.config.run import Reading, TrainRecipe, Validating

_LOCAL: dict[type[Config], tuple[str, ...]] = {
    Vipe: ("python", "weights_dir"),
    Transformers: ("model",),
    Motion: ("detector",),
    Embedding: ("model",),
    TransformersCaptioner: ("model",),
    TextConfig: ("folder",),
    Reading: ("cache",),
    Validating: ("prompts",),
}
_LOCAL_OR_WEB: dict[type[Config], str] = {GeometryCrafter: "moge_weights", MoGe2: "weights", SeaRaft: "weights"}
_LOCAL_OR_BUCKET: dict[type[Config], str] = {TrainRecipe: "latent_cache"}
_FIXED_IN_A_RUN = ("model.base", "model.vae", "model.text.folder")


def check(options: Config, prefix: str = "") -> None:
    """Raises InputError if a path in a nested config is an unusable URL, such as `s3://...` for a local model folder.

    `prefix` is the text before the option names in error messages.
    """
    for name, value in options:
        if isinstance(value, Config):
            check(value, f"{prefix}{name}.")
        elif isinstance(value, str):
            is_local = name in _LOCAL.get(type(options), ())
            if is_local or (name == _LOCAL_OR_WEB.get(type(options)) and not files.is_web(value)):
                paths.require_local(value, prefix + name)
            elif name == _LOCAL_OR_BUCKET.get(type(options)):
                _require_disk_or_bucket(value, prefix + name)

        if name != _LOCAL_OR_WEB.get(type(options)):  # weights are found on the disk by their public address
            _refuse_stored_address(value, prefix + name)


def _require_disk_or_bucket(value: str, option: str) -> None:
    if "://" in value and not value.startswith(("s3://", "gs://")):
        raise InputError(
            f"{url_secrets.public(value)}: is a URL that cannot be written to. "
            f"Set {option} to a local path, or to an s3:// or gs:// address."
        )


def _refuse_stored_address(value: object, option: str) -> None:
    """Raises InputError if an option holds a redacted URL, and asks the user to give the full URL again.

    URLs are saved without query parameters that may be secret, so such a URL from a saved config no longer works.
    """
    for text in value if isinstance(value, tuple) else (value,):
        if isinstance(text, str) and re.search(rf"://\S*[?&]{url_secrets.DIGEST}=", text):
            raise InputError(
                f"{option}: has a URL whose query parameters were not stored, because they may be secret ({text}); "
                f"give it again with --set {option}=VALUE"
            )


def with_saved_path_spelling(saved: TrainRecipe, recipe: TrainRecipe) -> TrainRecipe:
    """Rewrites the model paths in `recipe` to match those in `saved`, wherever both point to the same folder.

    A resumed run may not change these paths. This keeps `./base` in place of `base` from counting as a change.
    """
    overrides = []
    for option in _FIXED_IN_A_RUN:
        saved_path, new_path = (str(reduce(getattr, option.split("."), options)) for options in (saved, recipe))
        if saved_path != new_path and paths.is_same(saved_path, new_path):
            overrides.append(f"{option}={config.to_inline_yaml(saved_path)}")
    return config.load(TrainRecipe, recipe, overrides) if overrides else recipe
