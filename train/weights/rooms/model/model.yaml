# worldreel 0.2.706+g9a1d889
base: rooms
vae: ''
geometry_latent: true
geometry_rows: zero
lora_rank: 0
decoder:
  width: 128
  depth: 6
  num_heads: 4
  taps:
  - 1
  - 2
  - 4
  - 5
  features: 48
  levels:
  - 32
  - 48
  - 64
  - 64
  temporal_heads: 4
  head_features: 16
  patch: 1
  reads: geometry
renderer: true
detail: 2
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
