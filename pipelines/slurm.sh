#!/bin/bash
# Runs `worldreel annotate` on the nodes of a Slurm job. Submit it where worldreel's environment is active:
#
#     sbatch --nodes=4 --gpus-per-node=8 pipelines/slurm.sh videos out --recipe open
#
# To run `export`, `publish` or `tools score` instead, give the whole command:
#
#     sbatch --nodes=4 pipelines/slurm.sh worldreel tools score out
#
# All folders must be in a bucket, or on a disk that the nodes share. If the job reaches its time limit, submit it again
# to resume. docs/clusters.md has a complete example.
#
# RAY_PORT chooses the job's port. To connect to its Ray cluster yourself, also set RAY_AUTH_TOKEN.

#SBATCH --job-name=worldreel
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive --mem=0  # all cores, and all memory
#SBATCH --requeue --open-mode=append

set -euo pipefail
if ! program=$(command -v worldreel); then
  echo "The job did not find worldreel; activate its Python environment, and submit the job again." >&2
  exit 1
fi

# After an installation with pipx or uv, `python3` is not worldreel's Python. Look in the program's first line, then beside it.
python=$(sed -nE '1s|^#!(/[^ ]*/python[0-9.]*)( .*)?$|\1|p' "$program")
[[ -x $python ]] || python=$(dirname "$(readlink -f "$program")")/python3
[[ -x $python ]] || python=python3
exec "$python" -P -m worldreel.pipelines.engine.cluster.slurm.job ray "$@"
