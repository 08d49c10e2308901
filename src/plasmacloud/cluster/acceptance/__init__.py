"""What a machine does on behalf of `plasma lab accept`: timed faults, speed measurements and the flush probe."""
