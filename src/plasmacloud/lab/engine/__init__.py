"""What every scenario runs on: plans, the cluster under test, the workload, the evidence and common checks."""
