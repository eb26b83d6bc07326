# Do filmed labels, and does their curation, give a better decoder? docs/results.md has the command and the result.
rooms: 200
strictness: [null, 1, 1.5]
seeds: [0, 1, 2]
held_out_sequences:
  - 7scenes_kitchen_*
  - caliscope_board_*
  - davis_bmx-trees
  - davis_car-shadow
  - davis_goat
  - davis_tennis
  - kitti_cyclist_van_*
  - kitti_far_oncoming
  - kitti_odo_1
  - kitti_queue
  - kitti_raw_traffic  # the footage of kitti_queue
  - ntu_sign_000
  - pets_walkers_*
  - pose2sim_*
  - re10k_living
  - sbi_board
  - xiph_ice
train:
  batch: 2
  sizes: [{frames: 9, height: 64, width: 96}]
  partial_clips: true
  preflight: false
  model:
    base: rooms2
    vae: train/weights/rooms/model
    decoder:
      {width: 64, depth: 4, num_heads: 2, taps: [0, 1, 2, 3], features: 32, levels: [32, 32, 32, 32], temporal_heads: 2, head_features: 16}
    text: {kind: t5, length: 16, width: 160, dtype: float32}
  phases:
    - stage: {kind: decoder, decoding: {mask: {weight: 10}, scene_flow: {weight: 30}}}
      steps: 800
      learning_rate: 0.004
      cooldown: 0.5
      optimizer: muon
  adam: {warmup_steps: 20}
  reading: {workers: 0, memory_gb: 4}
  parallel: {micro_batch: 2, activation_checkpointing: none}
  checkpoints: {every: 400, keep: 1}
  logging: {every: 50, validate_every: 0, tensorboard: false, bar: false}
