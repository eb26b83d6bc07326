# The tables that `make bench-public` prints. `Benchmark` in public_report.py explains the keys.
#
# All figures from papers are second-hand: each was compared with a third party's copy of the table, and not with the
# paper itself. The comments name the copies. "The collection" is github.com/minoTrey/DUSt3R-Paper-Collection.
# Tables may be numbered differently in other versions of a paper.

davis:
  title: DAVIS 2016, motion masks (higher is better)
  description: >-
    The validation set at 480p, without each video's first and last frame. The figures of Easi3R and MonST3R follow
    Easi3R's protocol, with masks refined by SAM 2, as does GeoMotion's J. Small differences therefore mean nothing.
  recognized_by: JPEGImages/480p
  nesting: 3
  protocol: davis
  sequences: {
    blackswan: 50, bmx-trees: 80, breakdance: 84, camel: 90, car-roundabout: 75, car-shadow: 40, cows: 104,
    dance-twirl: 90, dog: 60, drift-chicane: 52, drift-straight: 50, goat: 90, horsejump-high: 50, kite-surf: 50,
    libby: 49, motocross-jump: 40, paragliding-launch: 80, parkour: 100, scooter-black: 43, soapbox: 99,
  }
  metrics: [J, J&F]
  published:
    Segment Any Motion, arXiv 2503.22268, table 1:  # from a copy of the paper's text
      SegAnyMotion: [0.906, 0.909]
      RCF: [0.821, 0.807]  # the row RCF-All
      OCLR: [0.808, 0.788]  # the row OCLR-TTA
    GeoMotion, arXiv 2602.21810, tables 2 and 1:  # from a summary of the paper; another confirms J&F
      GeoMotion: [0.845, 0.847]
    Easi3R, arXiv 2503.24391, table 1:  # from the collection; GeoMotion's table 2 agrees
      Easi3R: [0.707, null]  # based on MonST3R
      MonST3R: [0.643, null]

davis-held-out:
  title: DAVIS 2016, motion masks of twelve training videos (higher is better)
  description: >-
    Videos that worldreel was not developed on, at 480p, without each video's first and last frame. The rows are the three
    best, the median and the worst of the 13 unsupervised methods for which DAVIS lists them. All are from before 2020.
  recognized_by: JPEGImages/480p/boat, in a copy of DAVIS without ImageSets
  nesting: 3
  protocol: davis
  sequences: {
    boat: 75, car-turn: 80, dog-agility: 25, flamingo: 80, hockey: 75, kite-walk: 80, mallard-fly: 70,
    motocross-bumps: 60, rhino: 90, scooter-gray: 75, stroller: 91, swing: 60,
  }
  metrics: [J, J&F]
  published:
    # These are our means of the organizers' own figures for each frame, which are in json_data/raw_eval/2016 of
    # github.com/davisvideochallenge/davisvideochallenge.github.io.
    the leaderboard of DAVIS 2016:
      UOVOS: [0.779, 0.739]
      FSEG: [0.730, 0.693]
      ARP: [0.705, 0.676]
      NLC: [0.655, 0.622]
      SAL: [0.460, 0.434]

7-scenes:
  title: 7-Scenes, ATE in meters (lower is better)
  description: &whole_sequences >-
    Whole sequences with an unknown focal length, after one Sim(3) alignment. We label and score every third frame.
    The other methods choose their own frames, and some score only their keyframes. With a calibration, MASt3R-SLAM and
    DROID-SLAM do better than shown here.
  recognized_by: SCENE/seq-01/frame-000000.color.png
  nesting: 0
  protocol: pi3
  step: 3
  sequences: {
    chess_seq-01: 1000, fire_seq-01: 1000, heads_seq-01: 1000, office_seq-01: 1000, pumpkin_seq-01: 1000,
    redkitchen_seq-01: 1000, stairs_seq-01: 500,
  }
  metrics: [ATE]
  by_sequence: true
  published:
    SLAM-Former, arXiv 2509.16909, table 2:  # from the collection
      SLAM-Former: [0.039, 0.033, 0.018, 0.070, 0.065, 0.035, 0.033]
      CUT3R: [0.046, 0.043, 0.055, 0.120, 0.096, 0.061, 0.086]
    VGGT-SLAM, arXiv 2505.12549, table 1:  # from the collection; SLAM-Former's table agrees
      VGGT-SLAM: [0.036, 0.028, 0.018, 0.103, 0.133, 0.058, 0.093]  # SL(4), w=32
      MASt3R-SLAM: [0.063, 0.046, 0.029, 0.103, 0.114, 0.074, 0.032]
      DROID-SLAM: [0.047, 0.038, 0.034, 0.136, 0.166, 0.080, 0.044]

tum:
  title: TUM RGB-D freiburg1, ATE in meters (lower is better)
  description: *whole_sequences
  recognized_by: rgbd_dataset_freiburg1_NAME/rgb.txt
  nesting: 1
  protocol: pi3
  step: 3
  sequences:
    rgbd_dataset_freiburg1_360:
    rgbd_dataset_freiburg1_desk:
    rgbd_dataset_freiburg1_desk2:
    rgbd_dataset_freiburg1_floor:
    rgbd_dataset_freiburg1_plant:
    rgbd_dataset_freiburg1_room:
    rgbd_dataset_freiburg1_rpy: 723
    rgbd_dataset_freiburg1_teddy:
    rgbd_dataset_freiburg1_xyz: 798
  metrics: [ATE]
  by_sequence: true
  published:
    AMB3R, arXiv 2511.20343, table 9:  # from the collection
      AMB3R: [0.046, 0.019, 0.028, 0.032, 0.029, 0.058, 0.023, 0.037, 0.011]  # scored on all frames
    SLAM-Former, arXiv 2509.16909, table 1:  # from the collection
      SLAM-Former: [0.067, 0.018, 0.026, 0.079, 0.021, 0.082, 0.017, 0.030, 0.011]
      CUT3R: [0.102, 0.054, 0.118, 0.211, 0.083, 0.264, 0.044, 0.120, 0.020]
    VGGT-SLAM, arXiv 2505.12549, table 2:  # from the collection; both tables above agree
      VGGT-SLAM: [0.071, 0.025, 0.040, 0.141, 0.023, 0.102, 0.030, 0.034, 0.014]  # SL(4), w=32
      MASt3R-SLAM: [0.070, 0.035, 0.055, 0.056, 0.035, 0.118, 0.041, 0.114, 0.020]
      DROID-SLAM: [0.202, 0.032, 0.091, 0.064, 0.045, 0.918, 0.056, 0.045, 0.012]

tum-dynamics:
  title: TUM-dynamics, cameras (lower is better)
  description: Every third of the first 270 frames with a pose, after one Sim(3) alignment. Lengths are in meters.
  recognized_by: rgbd_dataset_freiburg3_NAME/rgb.txt
  nesting: 1
  protocol: pi3
  step: 3
  sequences:
    rgbd_dataset_freiburg3_sitting_halfsphere:
    rgbd_dataset_freiburg3_sitting_rpy:
    rgbd_dataset_freiburg3_sitting_static:
    rgbd_dataset_freiburg3_sitting_xyz:
    rgbd_dataset_freiburg3_walking_halfsphere:
    rgbd_dataset_freiburg3_walking_rpy:
    rgbd_dataset_freiburg3_walking_static:
    rgbd_dataset_freiburg3_walking_xyz:
  metrics: [ATE, RPE t, RPE r°]
  published:
    Pi3, arXiv 2507.13347, table 2:  # from the collection
      VGGT: [0.012, 0.010, 0.311]
      Pi3: [0.014, 0.009, 0.312]
      CUT3R: [0.047, 0.015, 0.451]

sintel:
  title: Sintel, cameras and depth (lower is better)
  description: >-
    The final pass, with one Sim(3) alignment of the cameras, and one scale for each video's depth below 70 m. Lengths
    are in meters. D4RT's protocol may differ, because it gives Pi3 an ATE of 0.086 and an AbsRel of 0.241.
  recognized_by: training/camdata_left
  nesting: 2
  protocol: pi3
  sequences: {
    alley_2: 50, ambush_4: 33, ambush_5: 50, ambush_6: 20, cave_2: 50, cave_4: 50, market_2: 50, market_5: 50,
    market_6: 40, shaman_3: 50, sleeping_1: 50, sleeping_2: 50, temple_2: 50, temple_3: 50,
  }
  metrics: [ATE, RPE t, RPE r°, AbsRel]
  published:
    D4RT, arXiv 2512.08924, tables 6 and 5:  # from the collection
      D4RT: [0.065, 0.024, 0.126, 0.171]
      MegaSaM: [0.074, 0.030, 0.126, 0.342]
    Pi3, arXiv 2507.13347, tables 2 and 5:  # from the collection
      Pi3: [0.074, 0.040, 0.282, 0.233]
      VGGT: [0.167, 0.062, 0.491, 0.299]
      MonST3R: [null, null, null, 0.399]
      CUT3R: [0.217, 0.070, 0.636, 0.417]

bonn:
  title: Bonn, depth (lower is better)
  description: >-
    Frames 30 to 139, with one scale for each video. D4RT's protocol may differ, because it gives Pi3 an AbsRel of 0.033.
    We pair images and depth maps by time, whereas the papers pair them by order, which changes the figures slightly.
  recognized_by: rgbd_bonn_NAME/rgb.txt
  nesting: 1
  protocol: pi3
  sequences:
    rgbd_bonn_balloon2:
    rgbd_bonn_crowd2:
    rgbd_bonn_crowd3:
    rgbd_bonn_person_tracking2:
    rgbd_bonn_synchronous:
  metrics: [AbsRel]
  published:
    D4RT, arXiv 2512.08924, table 5:  # from the collection
      D4RT: [0.036]
      MegaSaM: [0.056]
    Pi3, arXiv 2507.13347, table 5:  # from the collection
      Pi3: [0.049]
      VGGT: [0.057]
      MonST3R: [0.072]
      CUT3R: [0.078]

bonn-crowd:
  title: Bonn crowd, cameras and depth among moving people (lower is better)
  description: >-
    The whole sequence, with one Sim(3) alignment of the cameras and one scale for the depth. We label and score every
    third frame. DROID-W is given the calibration, whereas we estimate it. We found no published figure for the depth.
  recognized_by: rgbd_bonn_crowd/rgb.txt
  nesting: 1
  protocol: pi3
  step: 3
  sequences: {rgbd_bonn_crowd: 928}
  metrics: [ATE, AbsRel]
  published:
    DROID-W, arXiv 2603.19076, table 1:  # from a third party's copy
      DROID-W: [0.013, null]
      WildGS-SLAM: [0.016, null]
      DynaMoN: [0.035, null]
      DROID-SLAM: [0.052, null]
    WildGS-SLAM, arXiv 2504.03886, table 3:  # from a third party's copy
      MegaSaM: [0.016, null]
