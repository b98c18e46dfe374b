# The settings of Zensical. assemble.py copies them to target/site, where the paths begin, and adds the navigation.
site_name: portwarden
site_description: A replicated allocator of network ports and GPUs
copyright: Licensed under Apache-2.0
docs_dir: pages
site_dir: html
extra_css: [assets/style.css]

theme:
  # With the fonts of the system, the site loads nothing from other hosts.
  font: false
  features:
    - content.code.copy
    - navigation.footer
    - navigation.indexes
    - navigation.prune
    - navigation.tabs
    - toc.follow
  palette:
    - media: "(prefers-color-scheme: light)"
      scheme: default
      toggle: { icon: lucide/sun, name: Switch to dark mode }
    - media: "(prefers-color-scheme: dark)"
      scheme: slate
      toggle: { icon: lucide/moon, name: Switch to light mode }

# Only syntax that GitHub also renders is enabled, and headings get the same anchors as there.
markdown_extensions:
  - tables
  - sane_lists
  - toc:
      permalink: true
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences:
      custom_fences:
        - { name: mermaid, class: mermaid, format: !!python/name:pymdownx.superfences.fence_code_format "" }

plugins:
  - search
  - mkdocstrings:
      handlers:
        python:
          paths: [../../clients/python/src]
          options:
            extensions: [../../docs/site/blocking_methods.py]
            filters: ["!^_"]
            inherited_members: true
            members_order: source
            merge_init_into_class: true
            separate_signature: true
            show_if_no_docstring: true
            show_root_toc_entry: false
            show_signature_annotations: true
            show_source: false
            signature_crossrefs: true
            line_length: 88
