"""`./dev release-check mutation`: every sync call and every permission check is needed by a test."""
