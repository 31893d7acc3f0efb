# The manual as a searchable site. `make docs` builds it into .build/site.
site_name: Posting engine
site_dir: .build/site
strict: true
use_directory_urls: false
exclude_docs: "*.py*"

validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

theme:
  name: material
  font: false
  features: [content.code.copy, navigation.footer, navigation.tabs, search.highlight, toc.follow]

plugins: [search, offline]

markdown_extensions:
  - tables
  - toc: {permalink: true, toc_depth: 3}
  - pymdownx.highlight
  - pymdownx.tasklist
  - pymdownx.superfences:
      custom_fences:
        - name: mermaid
          class: mermaid
          format: !!python/name:pymdownx.superfences.fence_code_format

nav:
  - Start: [index.md, choosing.md, tutorial.md, grpc.md, clients.md, http.md, testing.md]
  - Concepts:
      - concepts/guarantees.md
      - concepts/accounts.md
      - concepts/payments.md
      - concepts/idempotency.md
      - concepts/metadata.md
      - concepts/annotations.md
      - concepts/time.md
      - concepts/totals.md
      - concepts/limits.md
      - concepts/groups.md
      - concepts/unique-ids.md
      - concepts/split-accounts.md
      - concepts/events.md
  - Recipes:
      - recipes/wallet.md
      - recipes/card.md
      - recipes/refund.md
      - recipes/dispute.md
      - recipes/marketplace.md
      - recipes/balancing-legs.md
      - recipes/lending.md
      - recipes/exchange.md
      - recipes/migration.md
      - recipes/events-to-database.md
      - recipes/personal-data.md
      - recipes/month-end.md
      - recipes/back-office.md
      - recipes/tenants.md
  - Operating:
      - operating/sizing.md
      - performance.md
      - operating/benchmark.md
      - operating/retention.md
      - operating/cold-history.md
      - operating/install.md
      - operating/deploy.md
      - operating/regions.md
      - security.md
      - operating/checklist.md
      - operating/chaos.md
      - operating/monitor.md
      - operating/console.md
      - operating/upgrade.md
      - operating/scaling.md
      - operating/recover.md
      - operating/day.md
      - operating/matching.md
      - operating/jobs.md
  - Reference:
      - reference/glossary.md
      - reference/payments.md
      - reference/bulk-load.md
      - reference/commands.md
      - reference/configuration.md
      - reference/grpc.md
      - reference/outcomes.md
      - reference/python.md
      - reference/http.md
      - reference/clients.md
      - reference/relays.md
      - reference/roles.md
      - reference/ids.md
      - reference/import.md
      - reference/csv-files.md
      - reference/limits.md
      - reference/scope.md
      - reference/books.md
      - reference/edge-cases.md
      - reference/payment-schemes.md
      - reference/cross-group-differences.md
      - reference/metrics.md
      - reference/alerts.md
      - reference/runbook.md
      - reference/overrides.md
      - reference/network.md
      - reference/operations.md
      - reference/older-data.md
      - reference/benchmarks.md
      - reference/measurements.md
      - reference/chaos.md
  - Internals:
      - internals/terms.md
      - internals/invariants.md
      - internals/request-paths.md
      - internals/storage.md
      - internals/id-index.md
      - internals/cold-history.md
      - internals/erasure.md
      - internals/reused-ids.md
      - internals/id-claims.md
      - internals/payments.md
      - internals/formats.md
      - internals/raft.md
      - internals/writes.md
      - internals/reads.md
      - internals/routing.md
      - internals/waits.md
      - internals/short-path.md
      - internals/threads.md
      - internals/cross-group.md
      - internals/split-accounts.md
      - internals/resharding.md
      - internals/restores.md
      - internals/approvals.md
      - internals/matching.md
      - internals/optimizations.md
      - internals/releases.md
      - internals/testing.md
      - internals/conformance.md
      - internals/interleavings.md
