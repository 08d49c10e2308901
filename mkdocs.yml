site_name: PlasmaCloud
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
