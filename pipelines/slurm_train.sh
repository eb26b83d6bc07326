#!/bin/bash
# Runs `worldreel train` on every GPU of a Slurm job. Submit it where worldreel's environment is active:
#
#     sbatch --nodes=4 --gpus-per-node=8 pipelines/slurm_train.sh s3://bucket/out /shared/run --recipe paper --set batch=32
#
# The job saves a checkpoint and stops five minutes before its time limit. To stop it earlier with a checkpoint, run
# `scancel --signal=TERM JOB`. Submit it again to resume. docs/clusters.md has a complete example.
#
# MASTER_PORT chooses the job's port.

#SBATCH --job-name=worldreel-train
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
exec "$python" -P -m worldreel.pipelines.engine.cluster.slurm.job ranks "$@"
