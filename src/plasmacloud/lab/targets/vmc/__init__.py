"""Virtual machines whose host loses its power, or is frozen: measured and judged by what the guests wrote."""
