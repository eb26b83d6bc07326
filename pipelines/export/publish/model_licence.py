"""The licence that a published model inherits from its base."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ....train import bases
from ....train.bases import snapshot
from ....train.run.checkpoint.record import Ancestry


@dataclass(frozen=True, kw_only=True)
class Licence:
    """The licence that a fine-tuned model inherits from its base model, as its model card states it."""

    name: str | None
    """The licence's identifier on the Hub, such as apache-2.0 or other; None for a model trained from scratch."""
    texts: Mapping[str, bytes]
    """The files that must accompany the weights."""
    restriction: str = ""

    @property
    def is_missing(self) -> bool:
        return self.name is not None and not self.texts

    def fields(self, *, has_restricted_data: bool) -> dict[str, str]:
        """Returns the licence entries of the model card's YAML metadata."""
        name = "other" if has_restricted_data else self.name or "unknown"
        metadata = {"license": name}
        if name == "other":
            metadata["license_name"] = "see-the-card"
            if self.texts:
                metadata["license_link"] = min(self.texts)
        return metadata

    def describe(self) -> str:
        """Returns the model card's paragraph on which licence applies to the weights, with links to its files."""
        if self.name is None:
            return (
                "Training began with random weights, so no base model's licence applies. "
                "The owner has not chosen a licence."
            )
        files = ", ".join(f"[{name}]({name})" for name in self.texts) or "see the base's own page"
        return (
            f"The licence of its base model applies to these weights ({self.name}): {files}. {self.restriction}".strip()
        )


def find_inherited_licence(model: Path, ancestry: Ancestry) -> Licence:
    """Returns the licence that a model inherits from the base model at the start of its fine-tuning history."""
    texts = snapshot.read_licences(model)
    name = ancestry.licence
    if name is None:
        return Licence(name=None, texts=texts)

    restriction = bases.find(model).restriction if name == "other" else ""
    if "-nc" in name:
        restriction = "**They are non-commercial.**"
    return Licence(name=name, texts=texts or snapshot.read_licences(ancestry.first_base), restriction=restriction)
