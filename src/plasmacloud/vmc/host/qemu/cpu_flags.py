"""The CPU flags that a host offers in addition to a named model.

Each of them migrates, and is listed together with the flags that it depends on. Deliberately absent are nested
virtualization, the invariant TSC, AMX, which needs a model's CPUID leaves, and TSX and MPX, which updates take away.
"""

from collections.abc import Set
from typing import Final

_MITIGATIONS: Final = frozenset({
    "spec-ctrl", "stibp", "ssbd", "md-clear", "flush-l1d", "pcid", "invpcid", "smep", "smap", "umip",
    "ibpb", "ibrs", "amd-stibp", "amd-ssbd", "virt-ssbd", "amd-no-ssb", "amd-psfd", "auto-ibrs", "stibp-always-on",
    "lfence-always-serializing", "null-sel-clr-base", "sbpb", "ibpb-brtype", "srso-no",
})  # fmt: skip
_INTEL_IMMUNITIES: Final = frozenset({
    "arch-capabilities", "rdctl-no", "ibrs-all", "skip-l1dfl-vmentry", "ssb-no", "mds-no", "pschange-mc-no", "taa-no",
    "sbdr-ssdp-no", "fbsdp-no", "psdp-no", "fb-clear", "pbrsb-no", "gds-no", "rfds-no", "rfds-clear", "bhi-no",
})  # fmt: skip
"""These are bits of a register that AMD processors lack, although some versions of KVM emulate it there."""
_INSTRUCTIONS: Final = frozenset({
    "ssse3", "sse4.1", "sse4.2", "popcnt", "aes", "pclmulqdq", "movbe", "abm", "bmi1", "bmi2", "adx", "rdrand",
    "rdseed", "rdtscp", "rdpid", "fsgsbase", "pdpe1gb", "3dnowprefetch", "erms", "fsrm", "fzrm", "fsrs", "fsrc",
    "clflushopt", "clwb", "clzero", "cldemote", "wbnoinvd", "movdiri", "movdir64b", "serialize", "sha-ni", "gfni",
    "xsave", "xsaveopt", "xsavec", "xgetbv1", "avx", "avx2", "fma", "f16c", "vaes", "vpclmulqdq", "avx-vnni",
    "avx512f", "avx512dq", "avx512cd", "avx512bw", "avx512vl", "avx512ifma", "avx512vbmi", "avx512vbmi2",
    "avx512vnni", "avx512bitalg", "avx512-vpopcntdq", "avx512-bf16", "avx512-fp16",
})  # fmt: skip


def offered_flags(available: Set[str], vendor: str) -> tuple[str, ...]:
    """Select the flags that VMs may get from those that a processor of this vendor has."""
    immunities = _INTEL_IMMUNITIES if vendor == "GenuineIntel" else frozenset()
    return tuple(sorted(available & (_MITIGATIONS | _INSTRUCTIONS | immunities)))
