"""Built-in test guests: small enough to start anywhere, and designed to reveal lost writes and interruptions."""
