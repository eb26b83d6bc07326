#!/usr/bin/env bash
# What one GPU does, in blocks of at most nine minutes, each useful alone. First activate the environment that has torch for it,
# and run `worldreel tools weights fetch --recipe open`.
#
#     make gpu                  all blocks, about an hour
#     make gpu BLOCK=steps      one; or several, in quotes
#
# What a block prints is kept in build/gpu/BLOCK.txt, for docs/results.md. Without a GPU, steps and networks are tried at tiny size.
cd "$(dirname "$0")/../.." || exit 1
export PYTHONPATH=$PWD PYTHONUNBUFFERED=1 OUT=build/gpu BENCH=tests/benchmarks

worldreel() { python -m pipelines.cli "$@"; }

tests() { python -m pytest -n 0 -rs tests/train/test_cuda.py tests/annotate/motion/test_evidence.py; }

steps() { python $BENCH/bench_step.py --ways diffusers full eager compiled; }

wan() {
  for base in wan22 wan; do python $BENCH/bench_step.py --base $base --ways full eager compiled; done
}

float8() { python $BENCH/bench_step.py --ways compiled float8; }

networks() { python $BENCH/bench_networks.py; }

# Clips a minute of `open` with two workers that each load the networks. VIDEOS=FOLDER labels your footage, not a rendered clip.
annotation() {
  python $BENCH/bench_overlap.py --real --size 49 480 720 --clips 8 ${VIDEOS:+--videos "$VIDEOS"} --set fleet.share_networks=false
}

# The same at the defaults: the networks are loaded once, and all cores feed them. It says how busy they are.
overlap() { python $BENCH/bench_overlap.py --real --size 49 480 720 --clips 60 ${VIDEOS:+--videos "$VIDEOS"}; }

# The model that ships, 16 times as large. Each call resumes the last one.
rooms() {
  trap : TERM # a training that runs out of time saves, and then its status is printed
  size=(height=${HEIGHT:=256} width=${WIDTH:=384})
  worldreel annotate rooms:${ROOMS:=1000} $OUT/rooms --recipe embedded --set source.frames=17 \
    "${size[@]/#/--set=source.}" "${size[@]/#/--set=cut.}" && worldreel curate $OUT/rooms &&
    worldreel train $OUT/rooms $OUT/model --recipe rooms --set "sizes=[{frames: 17, height: $HEIGHT, width: $WIDTH}]" \
      --set batch=8 --set parallel.micro_batch=8 --set reading.workers=8 --set logging.sample_every=1000 --set "phases=[
        {stage: {kind: autoencoder}, steps: ${STEPS:=3000}, learning_rate: 0.002, cooldown: 0.6},
        {stage: {kind: generator, image_dropout: 0}, steps: $STEPS, learning_rate: 0.001, cooldown: 0.6},
        {stage: {kind: decoder}, steps: $STEPS, learning_rate: 0.001, cooldown: 0.6}]" &&
    worldreel generate $OUT/model $OUT/new --image train/weights/rooms/room.png \
      --prompt "a red ball rolls to the left, the camera pans right"
  worldreel status $OUT/model
}

blocks=${*:-tests steps wan float8 networks annotation overlap rooms}
mkdir -p $OUT
export -f worldreel $blocks
for block in $blocks; do
  echo "== $block"
  timeout --kill-after=20 520 bash -c "$block" 2>&1 | tee "$OUT/$block.txt"
done
