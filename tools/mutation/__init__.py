"""The mutation step of `./dev release-check`: every sync call and every permission check is needed by a test."""
