"""The format of incremental backups: compressed, encrypted chunks, and a manifest that maps files onto them."""
