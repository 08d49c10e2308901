"""Code shared by all commands: settings, options, output, errors and lazy loading."""
