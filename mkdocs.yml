# Zensical's settings, in the format of MkDocs. docs/build.py copies them beside the converted pages.
site_name: pybroker
site_description: An MQTT broker in Python
docs_dir: pages
use_directory_urls: false  # lets a browser open the site without a server

theme:
  font: false
  features: [content.code.copy, navigation.footer, navigation.sections, navigation.tabs, toc.integrate]
extra_css: [site.css]

markdown_extensions:
  - pymdownx.highlight
  - pymdownx.superfences
  - toc: {permalink: true}

plugins:
  - search

# docs/build.py generates the pages under repository/.
nav:
  - Home: index.md
  - Getting started:
      - getting-started.md
      - home-assistant.md
      - factory.md
      - fastapi.md
      - django.md
      - sensor-data.md
      - Overview and comparison: repository/README.md
      - Migration: migration.md
      - upgrading.md
  - Guides:
      - Python:
          - embedding.md
          - applications.md
          - hooks.md
          - pytest.md
          - Examples: repository/examples.md
      - Running a broker:
          - transports.md
          - security.md
          - acl.md
          - durability.md
          - overload.md
          - operations.md
          - deployment.md
          - bridge.md
          - cluster.md
      - Beyond MQTT:
          - queues.md
          - broadcast-queue.md
          - Action Cable: cable.md
          - channels.md
      - Analytics:
          - message-log.md
          - spark.md
          - spark-decoding.md
          - spark-streaming.md
  - Reference:
      - configuration.md
      - performance.md
      - platforms.md
      - choices.md
      - conformance.md
      - store-format.md
      - repository/CHANGELOG.md
      - Python API:
          - Broker: api.md
          - Settings: api-settings.md
          - Hooks: api-hooks.md
          - Testing: api-testing.md
          - Queues: api-queues.md
          - Cable and channels: api-web.md
          - Errors: api-errors.md
      - Development:
          - repository/CONTRIBUTING.md
          - repository/ARCHITECTURE.md
          - fast-lane.md
          - design-storage.md
          - design-cluster.md
          - design-hooks.md
          - design-web.md
          - design-spark.md
          - design-operation.md
          - testing.md
          - repository/tests/system/fuzz/README.md
          - repository/benchmarks/README.md
