"""Imports VMs and images from other hypervisors. The client unpacks the source, so no storage server has to."""
