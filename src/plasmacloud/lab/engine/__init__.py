"""The scenario engine: plans, the cluster under test, the workload, the evidence and common checks."""
