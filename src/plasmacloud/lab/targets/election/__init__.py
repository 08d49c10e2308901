"""The rig for leader election on PostgreSQL: a private database, election servers, fenced writes and observers."""
