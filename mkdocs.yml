site_name: PlasmaCloud
docs_dir: build/manual # ./dev docs writes it, from docs/ and from the code
site_dir: build/site
use_directory_urls: false
theme:
  name: material
  font: false
  features: [navigation.indexes, content.code.copy]
markdown_extensions:
  - toc: { permalink: true }
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }
plugins: [search]
