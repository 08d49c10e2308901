"""The clients of a simulated cluster, which record what they observe."""
