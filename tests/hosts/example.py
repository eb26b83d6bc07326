"""Reads the commands of the examples in docs/clusters.md."""

from tests.support import manual

PAGE = manual.ROOT / "docs" / "clusters.md"
RAY = "Four machines with Ray"
SLURM = "Four machines with Slurm"


def read_commands(heading: str) -> list[str]:
    """The commands in the section with this heading that run worldreel, directly or as a Slurm job."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].partition("\n## ")[0]
    blocks = "".join(section.split("```")[1::2]).replace("\\\n", " ")
    return [" ".join(line.split()) for line in blocks.splitlines() if line.startswith(("worldreel", "sbatch", "srun"))]
