site_name: PlasmaCloud
docs_dir: build/manual # ./dev docs writes it, from docs/ and from the code
site_dir: build/site
use_directory_urls: false
theme:
  name: material
  font: false
  features: [navigation.footer, content.code.copy]
markdown_extensions:
  - toc: { permalink: true }
  - sane_lists # continues the numbering of steps after a code block
  - pymdownx.superfences
plugins: [search]
validation: { anchors: warn, omitted_files: warn }
not_in_nav: /reference/cli/*
nav:
  - Overview: index.md
  - Start:
      - start/tutorial.md
      - start/install.md
      - start/guarantees-and-limits.md
      - start/architecture.md
  - Virtual machines:
      - vms/manage.md
      - vms/images-and-installers.md
      - vms/hardware.md
      - vms/import.md
      - vms/snapshots.md
      - vms/undo.md
      - vms/live-migration.md
      - vms/console-cli-terraform.md
  - Cluster:
      - cluster/machines.md
      - cluster/failover.md
      - cluster/zones.md
      - cluster/links.md
      - cluster/vm-networks.md
      - cluster/pools-and-drives.md
      - cluster/encryption.md
      - cluster/ceph.md
      - cluster/users-and-projects.md
      - cluster/tls.md
      - cluster/upgrade.md
  - Protect:
      - protect/back-up.md
      - protect/manage-backups.md
      - protect/restore.md
      - protect/disaster-recovery.md
      - protect/replicate-vms.md
      - protect/monitoring-and-runbooks.md
  - Data services:
      - data/objects.md
      - data/metrics.md
      - data/second-site.md
  - Standalone tools:
      - standalone/chainfire.md
      - standalone/replace-etcd.md
      - standalone/python-client.md
      - standalone/election.md
      - standalone/lab.md
  - Reference:
      - reference/cli/index.md
      - reference/vms.md
      - reference/vm-settings.md
      - reference/machines.md
      - reference/configuration-keys.md
      - reference/failure-behaviour.md
      - reference/security.md
      - reference/object-storage.md
      - reference/metrics-storage.md
      - reference/http-routes.md
      - reference/ec2.md
      - reference/ec2-actions.md
      - reference/election-api.md
      - reference/python.md
      - reference/metrics.md
      - reference/target-file.md
      - reference/scenarios.md
      - reference/results.md
  - Contributors:
      - contributing.md
      - contributors/index.md
      - contributors/decisions.md
      - contributors/chainfire.md
      - contributors/vm-storage.md
      - contributors/ceph.md
      - contributors/backup-format.md
      - contributors/lab.md
      - contributors/simulator.md
      - contributors/benchmarks.md
  - changelog.md
