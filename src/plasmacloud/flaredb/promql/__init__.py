"""PromQL as Prometheus 3 has it, for floats. An expression is evaluated once, for all steps together."""
