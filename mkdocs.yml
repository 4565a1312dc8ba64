site_name: ptcollect
site_description: Composable gradient synchronization for PyTorch

nav:
  - Start:
      - Overview: index.md
      - Quickstart: quickstart.md
      - Concepts: concepts.md
      - Will it help?: planning.md
  - Integrate:
      - Training loops: training.md
      - Trainers and other tools: jobs.md
      - Sharded models and optimizers: meshes.md
      - Checkpoints: checkpoints.md
      - GPUs and networks: gpu.md
      - Migrating from another library: migration.md
  - Send less:
      - Compression: compression.md
      - Local steps and gossip: local_sgd.md
      - Fault tolerance: elastic.md
  - Research:
      - Custom stages: extending.md
      - Implementing a method: methods.md
      - Derivatives and virtual ranks: functional.md
      - Byzantine-robust aggregation: byzantine.md
  - Look up:
      - API:
          - API reference: api/index.md
          - Pipelines: api/running.md
          - Adapters and integrations: api/training.md
          - Reducers: api/reducers.md
          - Transforms: api/transforms.md
          - Maps: api/maps.md
          - Codecs: api/codecs.md
          - Parameter averaging: api/parameters.md
          - Recipes: api/recipes.md
          - Topologies: api/topologies.md
          - State: api/state.md
          - Rounds and membership: api/elastic.md
          - Simulation: api/simulation.md
          - Stage interfaces: api/extending.md
          - Errors: api/errors.md
      - Limits: limits.md
      - Troubleshooting: troubleshooting.md
      - Benchmarks and predictions: benchmarks.md
  - Contribute:
      - Design: design.md

theme:
  name: material
  font: false  # the reader's own fonts: a page asks nothing of another site
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.top
    - toc.integrate  # leaves the right-hand side to code and tables
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      primary: indigo
      toggle:
        icon: material/weather-night
        name: Dark
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      primary: indigo
      toggle:
        icon: material/weather-sunny
        name: Light

exclude_docs: |
  *.py
  ruff.toml
hooks: [docs/readme.py]  # generates the first page from the README
extra_css: [site.css]
extra:
  homepage: index.html  # the logo's link; from disk, the default opens a directory listing
  polyfills: [iframe-worker.js]

plugins:
  - search
  - offline  # links and search also work from file://
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions:
              - docs/docstrings.py
            docstring_style: google
            docstring_options:
              returns_multiple_items: false
              warnings: false  # tests/package/test_public_names.py checks docstrings
            docstring_section_style: list
            heading_level: 2
            line_length: 84
            members_order: source
            separate_signature: true
            show_root_heading: true
            show_root_full_path: false
            show_signature_annotations: true
            show_source: false
            show_symbol_type_heading: true

markdown_extensions:
  - admonition
  - tables
  - toc:
      permalink: true
  - pymdownx.highlight
  - pymdownx.inlinehilite
  - pymdownx.superfences

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn
