"""Object data: writing, reading, scrubbing and healing."""
