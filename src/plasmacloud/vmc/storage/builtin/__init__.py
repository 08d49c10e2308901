"""The built-in pool, which replicates sparse files. ``pyproject.toml`` lists its layers in order."""
