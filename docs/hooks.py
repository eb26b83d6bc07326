"""mkdocs calls this to adapt the pages, which are written to be read in the repository, to the site."""

import posixpath
import re
from typing import Any


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Replaces each link to a file outside docs/, which the site lacks, by the file's path."""

    def replace(link: re.Match[str]) -> str:
        text, target = link.groups()
        path = posixpath.normpath(posixpath.join("docs", posixpath.dirname(page.file.src_uri), target))
        if path.startswith("docs/"):
            return link[0]
        return f"`{path}`" if text.strip("`") == path else f"{text} (`{path}`)"

    return re.sub(r"\[([^]]+)\]\((\.\./[^)]+)\)", replace, markdown)
