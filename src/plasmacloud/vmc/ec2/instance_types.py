"""Instance types and the other catalogues. A type's name states its size, so there is no list to maintain."""

import re
from typing import Final

from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document

_TYPE: Final = re.compile(r"c([1-9][0-9]{0,2})m([1-9][0-9]{0,6})(mb)?")
_MIB_PER_GIB: Final = 1024
_EXAMPLES: Final = ("c1m1", "c1m2", "c2m2", "c2m4", "c4m8", "c4m16", "c8m16", "c8m32")
_AWS_SIZES: Final = {
    "t3.nano": (2, 512),
    "t3.micro": (2, 1024),
    "t3.small": (2, 2048),
    "t3.medium": (2, 4096),
    "t3.large": (2, 8192),
    "t3.xlarge": (4, 16384),
    "t3.2xlarge": (8, 32768),
}
"""The vCPUs and MiB of the AWS types that modules use by default."""
_TYPE_FILTERS: Final = filter_paths(
    "instance-type vcpu-info.default-vcpus=vCpuInfo.defaultVCpus memory-info.size-in-mib=memoryInfo.sizeInMiB"
)
_ZONE_FILTERS: Final = filter_paths("zone-name zone-type region-name opt-in-status state=zoneState")


class DescribeInstanceTypes(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeInstanceTypes. Without names, some common types are listed."""

    instance_type: tuple[str, ...] = ()


class DescribeAvailabilityZones(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeAvailabilityZones."""

    zone_name: tuple[str, ...] = ()
    all_availability_zones: bool = False


class DescribeRegions(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeRegions."""

    region_name: tuple[str, ...] = ()
    all_regions: bool = False


def type_of(cpus: int, memory_mib: int, requested: str = "") -> str:
    """Return the name of a size, which is the ``requested`` AWS type as long as that has this size."""
    if _AWS_SIZES.get(requested) == (cpus, memory_mib):
        return requested
    return f"c{cpus}m{memory_mib}mb" if memory_mib % _MIB_PER_GIB else f"c{cpus}m{memory_mib // _MIB_PER_GIB}"


def size_of(name: str) -> tuple[int, int]:
    """Return a type's vCPUs and MiB of memory. Raises `Ec2Error`."""
    if name in _AWS_SIZES:
        return _AWS_SIZES[name]
    found = _TYPE.fullmatch(name)
    if found is None:
        examples = "c2m4 has 2 vCPUs and 4 GiB of memory, and c1m512mb has 1 vCPU and 512 MiB"
        raise Ec2Error("InvalidInstanceType", f"{name!r} is not an instance type; for example, {examples}")
    size = int(found[1]), int(found[2]) * (1 if found[3] else _MIB_PER_GIB)
    if type_of(*size) != name:  # A second spelling would look like drift to Terraform.
        raise Ec2Error("InvalidInstanceType", f"write the instance type {name} as {type_of(*size)}")
    return size


async def describe_instance_types(_call: Call, asked: DescribeInstanceTypes) -> Document:
    documents = {name: _type(name, *size_of(name)) for name in asked.instance_type or _EXAMPLES}
    page, token = select(asked, "instance type", documents, (), _TYPE_FILTERS)
    return {"instanceTypeSet": page, "nextToken": token}


def _type(name: str, cpus: int, memory_mib: int) -> Document:
    return {
        "instanceType": name,
        "currentGeneration": True,
        "bareMetal": False,
        "burstablePerformanceSupported": False,
        "hibernationSupported": False,
        "instanceStorageSupported": False,
        "supportedRootDeviceTypes": ["ebs"],
        "supportedVirtualizationTypes": ["hvm"],
        "processorInfo": {"supportedArchitectures": ["x86_64"]},
        "vCpuInfo": {"defaultVCpus": cpus, "defaultCores": cpus, "defaultThreadsPerCore": 1},
        "memoryInfo": {"sizeInMiB": memory_mib},
    }


async def describe_availability_zones(call: Call, asked: DescribeAvailabilityZones) -> Document:
    zone = {
        "zoneName": call.zone,
        "zoneId": call.zone,
        "zoneState": "available",
        "zoneType": "availability-zone",
        "regionName": call.region,
        "groupName": call.region,
        "optInStatus": "opt-in-not-required",
    }
    page, _ = select(asked, "availability zone", {call.zone: zone}, asked.zone_name, _ZONE_FILTERS)
    return {"availabilityZoneInfo": page}


async def describe_regions(call: Call, asked: DescribeRegions) -> Document:
    region = {"regionName": call.region, "optInStatus": "opt-in-not-required"}
    page, _ = select(
        asked, "region", {call.region: region}, asked.region_name, filter_paths("region-name opt-in-status")
    )
    return {"regionInfo": page}
