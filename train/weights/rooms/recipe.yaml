# worldreel 0.2.994+g896b906
seed: 0
batch: 32
sizes:
- frames: 9
  height: 64
  width: 96
mixture: null
unlabeled: false
splits:
- train
partial_clips: false
motion_words: 0.0
model:
  base: rooms2
  vae: dct
  geometry_latent: true
  geometry_rows: zero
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
  fps: null
phases:
- stage:
    kind: autoencoder
    geometry_share: 0.5
  steps: 900
  learning_rate: 0.003
  cooldown: 0.7
  optimizer: muon
  batch: 4
- stage:
    kind: decoder
    decoding:
      depth:
        weight: 1.0
      points:
        weight: 0.3
      cameras:
        weight: 10.0
        huber_delta: 0.05
      mask:
        weight: 3.0
      scene_flow:
        weight: 5.0
        foreground: 9.0
  steps: 1800
  learning_rate: 0.004
  cooldown: 0.7
  optimizer: muon
  batch: 4
- stage:
    caption_dropout: 0.0
    image_dropout: 0.0
    least_time: 1.0
    foreground: 4.0
    kind: generator
  steps: 3400
  learning_rate: 0.005
  cooldown: 0.7
  optimizer: muon
  batch: null
- stage:
    caption_dropout: 0.0
    image_dropout: 0.0
    least_time: 1.0
    foreground: 4.0
    kind: joint
    decoding:
      depth:
        weight: 1.0
      points:
        weight: 0.3
      cameras:
        weight: 10.0
        huber_delta: 0.05
      mask:
        weight: 3.0
      scene_flow:
        weight: 5.0
        foreground: 9.0
    regularizing:
      depth_consistency:
        weight: 0.020412414523193152
        num_random_pairs: 1
        max_depth_gap: 0.05
      smooth_flow:
        weight: 0.0017010345435994293
    dpt_weight: 0.5
    reg_weight: 0.5
    weigh_by_signal: false
    freeze_backbone: false
  steps: 650
  learning_rate: 0.0015
  cooldown: 0.7
  optimizer: muon
  batch: 16
adam:
  betas:
  - 0.9
  - 0.95
  weight_decay: 0.04
  max_norm: 1.0
  warmup_steps: 20
  skip_spikes: null
  bits: 32
  ema_decay: null
reading:
  workers: 0
  threads: 1
  prefetch: 2
  ahead: 8
  cache: ''
  cache_gb: 100.0
  max_corrupt: 0.01
  keep: false
parallel:
  mode: auto
  micro_batch: 16
  offload: false
  precision: bfloat16
  activation_checkpointing: none
  compile: true
  sequence_parallel: 1
checkpoints:
  every: 100
  keep: 2
logging:
  every: 25
  validate_every: 0
  num_validation: 16
  sample_every: 0
  tensorboard: false
  wandb: ''
  bar: true
validation:
  prompts: ''
latent_cache: latents
latent_cache_gb: 1000.0
preflight: true
shards_elsewhere: false
allow_other_selection: false
