#!/bin/bash
# `worldreel annotate` on several machines of a Slurm cluster. Submit it where worldreel's environment is active:
#
#     sbatch --nodes=4 --gpus-per-node=8 pipelines/slurm.sh videos out --recipe open
#
# The videos and the dataset folder must be in a bucket, or on a disk that all machines share. If the job reaches its time
# limit, submit it again to resume. docs/clusters.md has a complete example.

#SBATCH --job-name=worldreel
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive --mem=0  # all cores, and all memory
#SBATCH --requeue

set -euo pipefail
export RAY_USAGE_STATS_ENABLED=0
export RAY_AUTH_MODE=token  # otherwise any user of the cluster could run code in this job
ray get-auth-token --generate >/dev/null  # in the home folder, where every machine finds it
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
export RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT=${RAY_SYMMETRIC_RUN_CLUSTER_WAIT_TIMEOUT:-600}  # seconds; Ray's 30 are often too few
# symmetric-run exits with 0 if Ray fails to start, so the command removes this file to show that it has succeeded
unfinished=$(mktemp "$HOME/.worldreel-job.XXXXXX")
trap 'rm -f "$unfinished"' EXIT
# starts Ray everywhere, and the command after the dashes on the first machine
srun --cpu-bind=none bash -c 'ulimit -n "$(ulimit -Hn)"; exec ray symmetric-run "$@"' ray \
  --address "$head:${RAY_PORT:-6379}" --min-nodes "$SLURM_JOB_NUM_NODES" \
  -- bash -c 'worldreel annotate "$@" --address auto && rm "$0"' "$unfinished" "$@"
if [[ -e $unfinished ]]; then
  echo "worldreel annotate did not run to its end: see Ray's messages above, then submit the job again" >&2
  exit 1
fi
