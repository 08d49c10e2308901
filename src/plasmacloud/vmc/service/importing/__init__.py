"""Imports whole VMs from other hypervisors. The client reads the source, and the cluster receives only raw data."""
