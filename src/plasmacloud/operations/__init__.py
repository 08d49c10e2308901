"""Work that spans several services: health, notifications, backups, upgrades, drills and the local cluster."""
