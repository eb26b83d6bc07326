# worldreel 0.2.706+g9a1d889
seed: 0
batch: 16
sizes:
- frames: 17
  height: 128
  width: 192
mixture: null
unlabeled: false
splits:
- train
model:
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
phases:
- stage:
    kind: renderer
    track_weight: 0.04
    mask_weight: 2.0
    latent_weight: 2.0
  steps: 5000
  learning_rate: 0.001
  cooldown: 0.6
adam:
  betas:
  - 0.9
  - 0.95
  weight_decay: 0.0001
  max_norm: 1.0
  warmup_steps: 100
  skip_spikes: null
  bits: 32
  ema_decay: null
reading:
  workers: 0
  threads: 8
  prefetch: 2
  ahead: 8
  cache: ''
  cache_gb: 100.0
  max_corrupt: 0.01
  keep: false
parallel:
  mode: auto
  micro_batch: 4
  offload: false
  precision: auto
  activation_checkpointing: none
  compile: false
  sequence_parallel: 1
checkpoints:
  every: 500
  keep: 2
logging:
  every: 50
  validate_every: 0
  num_validation: 16
  sample_every: 0
  tensorboard: false
  wandb: ''
  bar: false
validation:
  prompts: ''
latent_cache: ''
latent_cache_gb: 1000.0
preflight: true
shards_elsewhere: false
allow_other_selection: false
