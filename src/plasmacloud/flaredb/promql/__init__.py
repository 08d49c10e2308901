"""A PromQL engine compatible with Prometheus 3, for float samples.

Each expression is evaluated for all steps at once.
"""
