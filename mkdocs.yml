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
exclude_docs: |
  *.py
  __pycache__/
markdown_extensions:
  - tables
  - admonition
  - pymdownx.superfences
  - pymdownx.highlight
  - toc: {permalink: true}
validation:
  links: {not_found: warn, anchors: warn, unrecognized_links: warn}
nav:
  - Get started: index.md
  - fine-tune.md
  - install.md
  - first-gpu-hour.md
  - whole-video.md
  - Concepts: concepts.md
  - Datasets: [annotate.md, 4d-models.md, import-labels.md, curate.md, maintain.md, use-labels.md, export.md]
  - Models: [train.md, wan.md, generate.md]
  - Going further: [planning.md, clusters.md, buckets.md, licences.md, evaluate.md, paper.md, extend.md, external-models.md, troubleshooting.md, upgrading.md]
  - Background: [results.md, methods.md, training-targets.md]
  - Reference:
      - reference/commands.md
      - reference/options.md
      - reference/checks.md
      - reference/python-api.md
      - reference/inputs.md
      - reference/limits.md
      - reference/label-formats.md
      - reference/data-format.md
  - For contributors: [contributing/engine.md, contributing/benchmark.md]
