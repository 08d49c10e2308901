"""The quotas of projects, and the allocations that count against them."""
