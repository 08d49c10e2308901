"""UEFI firmware and the TPM of guests, and the process that keeps their state on replicated volumes."""
