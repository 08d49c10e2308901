"""The routes of the public API that span services: status, backups and the state that the command line renders."""
