site_name: ptcollect
site_description: Composable gradient synchronization for PyTorch

nav:
  - Home: index.md
  - Quickstart: quickstart.md
  - Gallery: gallery.md
  - Training: training.md
  - Meshes, FSDP2 and experts: meshes.md
  - Recipes: recipes.md
  - Compression: compression.md
  - Decentralised averaging: decentralised.md
  - Local SGD and DiLoCo: local_sgd.md
  - Processes that come and go: elastic.md
  - Ranks that cannot be trusted: untrusted_ranks.md
  - Planning: planning.md
  - At scale: scale.md
  - Commands: commands.md
  - Does it pay?: time_to_loss.md
  - Performance: performance.md
  - Pitfalls: pitfalls.md
  - Coming from another library: migration.md
  - API:
      - Running pipelines: api/running.md
      - Reducers: api/reducers.md
      - Transforms: api/transforms.md
      - Averaging parameters: api/parameters.md
      - Recipes: api/recipes.md
      - Codecs: api/codecs.md
      - Topologies: api/topologies.md
      - Maps: api/maps.md
      - State: api/state.md
      - Training loops: api/training.md
      - Processes that come and go: api/elastic.md
      - Simulation: api/simulation.md
      - Writing your own: api/extending.md
      - Errors: api/errors.md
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

exclude_docs: '*.py'
extra_css: [site.css]

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          options:
            extensions:
              - docs/docstrings.py
            docstring_style: google
            docstring_options: {warnings: false}  # tests/package/test_public_names.py looks at docstrings; here links count
            docstring_section_style: list
            heading_level: 2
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
