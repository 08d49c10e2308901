"""A PromQL engine compatible with the stable language of Prometheus 3.

Each expression is evaluated for many steps at once.

A query reads only the parts of blocks that its windows overlap, three million samples at a time. Its memory therefore
does not grow with its range. Label and series queries use the index of each block. After half a second, or once it
needs a second slice, a query moves to a separate queue for slow queries.
"""
