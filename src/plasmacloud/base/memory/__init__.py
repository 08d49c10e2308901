"""Memory management for servers: aligned buffers, allocator tuning and out-of-memory handling."""
