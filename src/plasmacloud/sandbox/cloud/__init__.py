"""Local clouds whose machines run `plasma server` from a generated configuration, as installed machines do.

`plan` describes a cloud, `installation` writes its files, `server` runs one machine and `local_cloud` runs them all.
This package imports no service: it knows only commands, files and store keys.
"""
