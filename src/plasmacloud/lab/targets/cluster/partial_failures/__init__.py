"""Measures how a cluster handles machines that are sick but not dead. It uses the cluster storm's faults and model."""
