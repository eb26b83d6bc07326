"""The licence that a published model inherits from its base."""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from ....train import bases
from ....train.bases import snapshot
from ....train.models import origin


@dataclass(frozen=True, kw_only=True)
class Licence:
    """What is known of the licence of a base."""

    name: str | None
    """The licence's identifier on the hub, such as apache-2.0 or other; None for weights that were trained from scratch."""
    texts: Mapping[str, bytes]
    """The files that must accompany the weights."""
    restriction: str = ""

    @property
    def is_missing(self) -> bool:
        return self.name is not None and not self.texts

    def fields(self, *, has_restricted_data: bool) -> dict[str, str]:
        """The card's metadata. Without a base, the owner has to choose a licence."""
        name = "other" if has_restricted_data else self.name or "unknown"
        link = {"license_link": min(self.texts)} if self.texts else {}
        return {"license": name, **({"license_name": "see-the-card", **link} if name == "other" else {})}

    def describe(self) -> str:
        if self.name is None:
            return (
                "It was trained from random weights, so no base model's licence applies. Its owner has not chosen one."
            )
        files = ", ".join(f"[{name}]({name})" for name in self.texts) or "see the base's own page"
        return (
            f"The licence of its base model applies to these weights ({self.name}): {files}. {self.restriction}".strip()
        )


def of_base(model: Path, base: str) -> Licence:
    """The licence of an exported model. If worldreel trained its base too, it is that of the first base."""
    texts = snapshot.read_licences(model)
    seen = set[str]()
    while base not in seen and (trained := origin.find(base)):
        seen.add(base)
        base = trained[1].base
    if not bases.is_published(base):
        return Licence(name=None, texts=texts)
    card = snapshot.find_file(base, "README.md")
    stated = card and re.search(r"^license: *['\"]?([\w.-]+)", card.read_text(errors="replace"), re.MULTILINE)
    name = stated[1] if stated else "other"
    restriction = bases.find(model).restriction if name == "other" else ""
    if "-nc" in name:
        restriction = "**They are non-commercial.**"
    return Licence(name=name, texts=texts or snapshot.read_licences(base), restriction=restriction)
