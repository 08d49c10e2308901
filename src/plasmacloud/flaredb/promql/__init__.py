"""A PromQL engine compatible with the stable language of Prometheus 3.

Each expression is evaluated for many steps at once.
"""
