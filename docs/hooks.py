"""mkdocs calls this: the page of options is made from the options themselves."""

import re
from typing import Any, get_args

from worldreel.pipelines import recipes
from worldreel.shared import config
from worldreel.shared.plugins import kinds

EXAMPLES = {"command": ("python", "driver.py"), "url": "http://localhost:8000/v1", "model": "Qwen/Qwen3-VL-8B-Instruct"}
"""Values for the options that have no default."""


def on_page_markdown(markdown: str, **_: Any) -> str:
    """Puts the options in the place of their marker. A link to a file outside docs/, which the site lacks, becomes its path."""
    markdown = re.sub(r"\[([^]]+)\]\(\.\./([^)]+)\)", _name_file, markdown)
    return markdown.replace("<!-- options -->", options()) if "<!-- options -->" in markdown else markdown


def _name_file(link: re.Match[str]) -> str:
    text, path = link.groups()
    return f"`{path}`" if text == path else f"{text} (`{path}`)"


def options() -> str:
    """The default recipe of each command, then every other method that can be chosen."""
    parts = [
        f"## {name}\n\n```yaml\n{recipes.dump_recipe(name, recipe, [])}```"
        for name, recipe in (("annotate", "light"), ("curate", "default"), ("train", "paper"))
    ]
    for name, choice in (
        ("flow", recipes.FlowChoice),
        ("cameras", recipes.CamerasChoice),
        ("depth", recipes.DepthChoice),
        ("caption", recipes.CaptionChoice),
        ("embedding", recipes.EmbeddingChoice),
    ):
        for kind in kinds(choice):
            asked = {field: EXAMPLES[field] for field, about in kind.model_fields.items() if about.is_required()}
            text = config.dump_with_help(kind(**asked))
            parts.append(f"## {name}.kind={get_args(kind.model_fields['kind'].annotation)[0]}\n\n```yaml\n{text}```")
    return "\n\n".join(parts)
