"""Why a VM is slow: `collection` asks the machines, `rates` reduces their samples, and `diagnosis` decides."""
