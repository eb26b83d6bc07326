"""Reads the commands of the examples in docs/clusters.md."""

from tests.support import manual

PAGE = manual.ROOT / "docs" / "clusters.md"
RAY = "Four machines with Ray"
SLURM = "Four machines with Slurm"


def read_commands(heading: str) -> list[str]:
    """Returns the `worldreel`, `sbatch` and `srun` commands in the section of the page with this heading."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    blocks = "".join(section.split("```")[1::2]).replace("\\\n", " ")
    return [" ".join(line.split()) for line in blocks.splitlines() if line.startswith(("worldreel", "sbatch", "srun"))]
