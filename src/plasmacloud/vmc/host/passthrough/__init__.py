"""Passes a host's PCI and USB devices through to its guests. `model.host_devices` describes their names."""
