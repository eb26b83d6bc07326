#!/usr/bin/env bash
# Trains on your videos and on rendered rooms with exact labels: bash examples/mix_and_train.sh VIDEOS
# Every command resumes, so you can stop the script and start it again.
set -euo pipefail

worldreel annotate "$1" own
worldreel curate own

# The mixture names a run by its folder, or a dataset. One sample in four is filmed.
worldreel train own rooms:64 run --recipe tiny --set 'mixture={own: 1, rooms: 3}'
