"""What all commands share: settings, options, output, errors and lazy loading."""
