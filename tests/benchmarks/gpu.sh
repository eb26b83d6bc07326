#!/usr/bin/env bash
# What one GPU does, in blocks that are each useful alone. None downloads anything. See docs/first-gpu-hour.md.
#
#     make gpu                                   all blocks, about an hour
#     make gpu BLOCK=steps                       one; or several, in quotes
#     PYTHONPATH=tests/support/gpu make gpu      a rehearsal on the simulated GPU, at tiny sizes
#
# What a block prints is kept in build/gpu/BLOCK.txt, for docs/results.md. If a block fails, the others still run.
# However the script ends, it writes build/gpu/report.txt, which a user can attach to an issue.
cd "$(dirname "$0")/../.." || exit 1
export PYTHONPATH=$PWD/src:$PWD${PYTHONPATH:+:$PYTHONPATH} PYTHONUNBUFFERED=1 OUT=${GPU_OUT:-build/gpu} BENCH=tests/benchmarks
ALL="tests steps wan float8 networks annotation overlap geometry rooms"
MAX_MINUTES=25
blocks=${*:-$ALL}

worldreel() { python -m worldreel.pipelines.cli "$@"; }

# A long traceback would show the values of arguments, such as parts of the environment.
tests() { python -m pytest -rfEs --tb=short -m "$MARKS" $(grep -rlE 'mark\.gpu|@needs_gpu' --include='test_*.py' tests); }

steps() { python $BENCH/bench_step.py $TINY --ways diffusers $WAYS; }

wan() { for base in wan22 wan; do python $BENCH/bench_step.py $TINY --base $base --ways $WAYS; done; }

float8() {
  if [ "$HAS_FLOAT8" = False ]; then echo "Skipped: it needs an H100 or newer, and torchao."; return; fi
  python $BENCH/bench_step.py --ways compiled float8
}

networks() { python $BENCH/bench_networks.py ${TINY:+--frames 2 --size 64 96 --only "sea_raft S bfloat16, 4"}; }

# The clips per GPU hour of `open` at its defaults, the GPU's idle time, and the time until the first clip. Weights are
# random unless the published ones are here. With those, VIDEOS=FOLDER labels your footage, not a synthetic clip.
overlap() {
  python $BENCH/bench_overlap.py $TINY --size $SIZE ${VIDEOS:+--videos "$VIDEOS"} ${TINY:+--set fleet.workers=1} "$@"
}

# The same with two workers that each load the networks.
annotation() { overlap --set fleet.share_networks=false; }

# The same with the dense geometry on the GPU. Compare its clips per hour with those of `overlap`.
geometry() { overlap --set fleet.geometry=gpu; }

# The model that ships, 16 times as large. Each call resumes the last one.
rooms() {
  trap : TERM # a training that runs out of time saves first
  size=(height=${HEIGHT:=256} width=${WIDTH:=384})
  worldreel annotate rooms:${ROOMS:=1000} $OUT/rooms --recipe embedded --set source.frames=17 \
    "${size[@]/#/--set=source.}" "${size[@]/#/--set=cut.}" && worldreel curate $OUT/rooms --set keep=flag &&
    worldreel train $OUT/rooms $OUT/model --recipe rooms --set "sizes=[{frames: 17, height: $HEIGHT, width: $WIDTH}]" \
      --set batch=${BATCH:=8} --set parallel.micro_batch=$BATCH --set reading.workers=$((BATCH / 2)) --set logging.sample_every=1000 --set "phases=[
        {stage: {kind: autoencoder}, steps: ${STEPS:=3000}, learning_rate: 0.002, cooldown: 0.6},
        {stage: {kind: generator, image_dropout: 0}, steps: $STEPS, learning_rate: 0.001, cooldown: 0.6},
        {stage: {kind: decoder}, steps: $STEPS, learning_rate: 0.001, cooldown: 0.6}]" &&
    worldreel generate $OUT/model $OUT/new --image train/weights/rooms/room.png \
      --prompt "a red ball rolls to the left, the camera pans right" ${TINY:+--steps 1} &&
    worldreel status $OUT/model
}

for block in $blocks; do
  [[ " $ALL " == *" $block "* ]] || { echo "$block: is no block, expected one of $ALL" >&2; exit 1; }
done

# Checks what the blocks need, and chooses their sizes.
start() {
  machine=$(python -c '
import importlib.util, sys
import psutil, pytest, torch
from worldreel.shared.errors import InputError
from worldreel.shared.process import compiler, device
if device.default().type != "cuda":
    sys.exit(device.why_unusable() or "make gpu needs an NVIDIA GPU, but found none. Check that nvidia-smi lists one.")
print(f"{torch.cuda.get_device_name()}, torch {torch.__version__}, CUDA {torch.version.cuda}", file=sys.stderr)
try:
    if {"tests", "steps", "wan", "float8"} & set(sys.argv):
        compiler.check("make gpu", "BLOCK=networks", on_gpu=True)
except InputError as error:
    sys.exit(str(error))
has_float8 = torch.cuda.get_device_capability() >= (8, 9) and importlib.util.find_spec("torchao") is not None
print("second_device" in sys.modules, has_float8)' $blocks) || return
  export HAS_FLOAT8=${machine#* } TINY="" MARKS=gpu WAYS="full eager compiled" SIZE="49 480 720"
  if [ "${machine% *}" = True ]; then
    export TINY=--tiny MARKS="gpu and not release" WAYS="eager --steps 1" SIZE="5 64 96" HEIGHT=32 WIDTH=48 ROOMS=4 STEPS=1 BATCH=1
    OUT=$OUT/simulated
    mkdir -p "$OUT"
  elif [[ $VIDEOS && ($blocks == *annotation* || $blocks == *overlap* || $blocks == *geometry*) ]]; then
    worldreel tools weights check --recipe open || return
    [ -e "$VIDEOS" ] || { echo "$VIDEOS: no such folder"; return 1; }
  fi
}

begin() {
  echo "== $1"
  printf -v "result_$1" interrupted
  logs+=("$OUT/$1.txt")
}

# Runs a block. `timeout` starts its own process group, which Ctrl-C does not reach, so the signal is passed on.
run() {
  trap 'kill -INT $!' INT TERM HUP
  (trap - INT; exec timeout --kill-after=60 ${MAX_MINUTES}m bash -ec "$1") &
  wait $!
}

# Records the result of a block, given its name and its exit status. Fails if the block has failed.
finish() {
  case $1:$2 in
    *:0) result=passed ;;
    rooms:124) result="out of time; the same command resumes" ;;
    *:124) result="failed to finish in $MAX_MINUTES minutes" ;;
    *) result="failed with status $2" ;;
  esac
  printf -v "result_$1" %s "$result"
  [[ $result != failed* ]]
}

report() {
  results=$(for block in start $blocks; do variable=result_$block; echo "$block: ${!variable:-not run}"; done)
  "$(command -v python || echo python3)" $BENCH/gpu_report.py "$results" "${logs[@]}" > "$OUT/report.txt" || exit 1
  printf '== results\n%s\nReport: %s\n' "$results" "$OUT/report.txt"
}

mkdir -p "$OUT" || exit 1
logs=()
trap report EXIT
trap 'exit 130' INT

begin start
start > "${logs[0]}" 2>&1
status=$?
cat "${logs[0]}"
finish start $status || exit 1

export -f worldreel $ALL
for block in $blocks; do
  begin $block
  run $block 2>&1 | tee -i "$OUT/$block.txt"
  finish $block "${PIPESTATUS[0]}" || status=1
done
exit $status
