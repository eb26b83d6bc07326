# worldreel 0.2.994+g896b906
base: rooms2
vae: dct
geometry_latent: true
geometry_rows: zero
conditions:
  camera:
    dropout: 0.0
    dropout_with_words: 0.9
lora_rank: 0
decoder:
  width: 128
  depth: 4
  num_heads: 4
  taps:
  - 0
  - 1
  - 2
  - 3
  features: 32
  levels:
  - 32
  - 48
  - 64
  - 64
  temporal_heads: 4
  head_features: 16
  patch: 1
  reads: geometry
  motion_branch: 96
warp: true
upscale: 2
object_paths: flow
renderer: false
detail: 1
text:
  kind: t5
  length: 16
  width: 160
  skipped:
  - a
  - an
  - the
  - to
  - and
  folder: ''
  dtype: float32
latent:
  depth_low: 0.02
  depth_high: 0.98
  flow_high: 0.999
  min_flow_diagonals: 0.01
dtype: float32
seed: 0
export_dtype: float16
sampling_steps: 1
guidance: 1.0
fps: 8.0
