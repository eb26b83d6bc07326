site_name: worldreel
site_description: The data engine and trainer for 4-D video generation
theme:
  name: material
  font: false  # nothing is fetched from elsewhere
  features: [navigation.sections, navigation.top, content.code.copy]
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
extra_css: [extra.css]
hooks: [docs/hooks.py]
exclude_docs: hooks.py
markdown_extensions:
  - tables
  - admonition
  - pymdownx.superfences
  - pymdownx.highlight
  - pymdownx.snippets: {check_paths: true}
  - toc: {permalink: true}
validation:
  links: {not_found: warn, anchors: warn, unrecognized_links: warn}
nav:
  - Quickstart: index.md
  - Concepts: concepts.md
  - Guide:
      - Annotate: annotate.md
      - Sources: sources.md
      - Captions and search: captions.md
      - Curate: curate.md
      - Copies and splits: copies.md
      - Maintain a dataset: maintain.md
      - Export: export.md
      - Train: train.md
      - What the model is taught: targets.md
      - Resume and change a run: runs.md
      - Generate: generate.md
      - Steer the camera: camera.md
      - Audit, publish, compare: audit.md
      - Reproduce the paper: paper.md
      - From a bucket to a model: bucket-to-model.md
      - Clusters: clusters.md
      - Buckets: buckets.md
      - Troubleshooting: troubleshooting.md
  - Reference:
      - Python API: python.md
      - Data format: data-format.md
      - Configuration: configuration.md
      - The engine: engine.md
      - Extend: extend.md
      - How the labels are estimated: methods.md
      - External models: drivers.md
      - ViPE: vipe.md
      - Benchmark: benchmark.md
  - Results: results.md
  - Limits: limits.md
