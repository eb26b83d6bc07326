"""Prints the report of `make gpu`: the results, the versions, the hardware, and the output of each block.

    python -m tests.benchmarks.gpu_report RESULTS LOG...

It needs only the standard library, because it must also describe an installation that does not work.
"""

import os
import platform
import re
import runpy
import shutil
import subprocess
import sys
from importlib.metadata import distributions
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SECRET_NAME = re.compile("TOKEN|SECRET|PASS|KEY|CREDENTIAL|AUTH", re.IGNORECASE)
MIN_SECRET_LENGTH = 6
"""Shorter values are switches, as in TOKENIZERS_PARALLELISM=false. Hiding them would garble the report."""


def main(results: str, *logs: str) -> None:
    packages = {f"{package.metadata['Name']} {package.version}" for package in distributions()}
    sections = {
        "results": results,
        "machine": describe_machine(),
        **{Path(log).stem: Path(log).read_text(errors="replace") for log in logs},
        "packages": "\n".join(sorted(packages, key=str.lower)),
    }
    print(hide_secrets("\n\n".join(f"== {title}\n{text.strip()}" for title, text in sections.items())))


def describe_machine() -> str:
    """Describes the checkout, the system and the hardware, without serial numbers or addresses."""
    gpu_query = "--query-gpu=name,memory.total,memory.used,driver_version,compute_cap"
    processors = re.findall(r"^Model name:\s*(.*)", read_output("lscpu"), re.MULTILINE)
    facts = {
        "Commit": read_output("git", "describe", "--always", "--dirty"),
        "Python": f"{platform.python_version()}, {sys.executable}",
        "System": platform.platform(),
        "Compiler": read_output(os.environ.get("CC", "gcc"), "--version").partition("\n")[0],
        "CPU": ", ".join([*processors, f"{os.cpu_count()} cores"]),
        "Main memory": f"{os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE') / 2**30:.0f} GiB",
        "GPUs": read_output("nvidia-smi", gpu_query, "--format=csv"),
    }
    for folder in filter(os.path.isdir, (ROOT, "/dev/shm")):
        facts[f"Free space in {folder}"] = f"{shutil.disk_usage(folder).free / 2**30:.1f} GiB"
    return "\n".join(f"{name}: {value}" for name, value in facts.items())


def read_output(*command: str) -> str:
    """Returns what a program prints, or why it could not run."""
    try:
        process = subprocess.run(command, cwd=ROOT, capture_output=True, errors="replace", timeout=30)
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    return (process.stdout + process.stderr).strip()


def hide_secrets(text: str) -> str:
    """Removes the environment's keys and passwords, Hugging Face tokens, the secrets of URLs and the home folder."""
    secrets = [value for name, value in os.environ.items() if SECRET_NAME.search(name)]
    for secret in sorted(secrets, key=len, reverse=True):
        if len(secret) >= MIN_SECRET_LENGTH:
            text = text.replace(secret, "HIDDEN")
    text = re.sub(r"\bhf_[A-Za-z0-9]{30,}", "HIDDEN", text)
    text = runpy.run_path(str(ROOT / "shared" / "files" / "url_secrets.py"))["redact"](text)
    return re.sub(rf"(?<![\w:/]){re.escape(os.path.expanduser('~'))}/", "~/", text)


if __name__ == "__main__":
    main(*sys.argv[1:])
