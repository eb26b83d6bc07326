# Do filmed labels, and does their curation, improve the shipped decoder? Run it with `worldreel evaluate sweep`.
worlds: 40
strictness: [null, 1]
seeds: [0, 1, 2]
held_out_sequences:
  - 7scenes_kitchen_*
  - caliscope_board_*
  - kitti_*  # all of them, because some share their footage
  - pets_walkers_*
  - pose2sim_*
  - re10k_living
train:
  batch: 8
  sizes: [{frames: 9, height: 64, width: 96}]
  partial_clips: true
  preflight: false
  model:
    base: train/weights/rooms/model
  phases:
    - stage:
        kind: decoder
        trains: motion_branch
        decoding:
          depth: {weight: 2}
          points: null
          cameras: {weight: 60, huber_delta: 0.05}
          mask: {weight: 3}
          scene_flow: {weight: 12}
          flow: {weight: 2}
      steps: 50
      learning_rate: 0.001
      cooldown: 0.7
      optimizer: muon
  adam: {warmup_steps: 5}
  reading: {workers: 0, memory_gb: 4}
  parallel: {micro_batch: 8, activation_checkpointing: none}
  checkpoints: {every: 400, keep: 1}
  logging: {every: 10, validate_every: 0, num_validation: 1, tensorboard: false, bar: false}
