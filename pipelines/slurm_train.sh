#!/bin/bash
# `worldreel train` on several machines of a Slurm cluster. Submit it where worldreel's environment is active:
#
#     sbatch --nodes=4 --gpus-per-node=8 pipelines/slurm_train.sh s3://bucket/out /shared/run --recipe paper --set batch=32

#SBATCH --job-name=worldreel-train
#SBATCH --ntasks-per-node=1
#SBATCH --exclusive --mem=0  # all cores, and all memory
#SBATCH --requeue --signal=TERM@300

set -euo pipefail
head=$(scontrol show hostnames "$SLURM_JOB_NODELIST" | head -n 1)
# without --shutdown-timeout, torchrun kills the ranks after 30 seconds, before they have saved a checkpoint
srun --cpu-bind=none torchrun --nnodes "$SLURM_JOB_NUM_NODES" --nproc-per-node "${SLURM_GPUS_ON_NODE:-1}" \
  --rdzv-backend c10d --rdzv-endpoint "$head:${MASTER_PORT:-29500}" --rdzv-id "$SLURM_JOB_ID" --shutdown-timeout 280 \
  "$(command -v worldreel)" train "$@"
