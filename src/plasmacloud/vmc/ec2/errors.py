"""EC2's error codes, and the translation of the service layer's errors into them."""

from typing import Final

from plasmacloud.base.errors import ConfigError, PlasmaError
from plasmacloud.base.problems import Problem
from plasmacloud.client import ClientError, OutcomeUnknown
from plasmacloud.common.network_model.errors import InvalidNetwork
from plasmacloud.vmc.service import vms
from plasmacloud.vmc.service.vms.errors import CannotUndo, TooLarge
from plasmacloud.vmc.storage.shared.images.protocol import ImageOutcomeUnknown

_STATUS: Final = {
    "AuthFailure": 401,
    "UnauthorizedOperation": 403,
    "DryRunOperation": 412,
    "InternalError": 500,
    "Unavailable": 503,
}
_CODES: Final[tuple[tuple[type[PlasmaError], str], ...]] = (
    (OutcomeUnknown, "InternalError"),
    (ImageOutcomeUnknown, "InternalError"),
    (ClientError, "Unavailable"),
    (vms.Busy, "Unavailable"),
    (vms.QuotaExceeded, "ResourceLimitExceeded"),
    (TooLarge, "Unsupported"),  # Terraform would retry InsufficientInstanceCapacity for minutes, and say nothing.
    (CannotUndo, "OperationNotPermitted"),
    (vms.NoSuchVm, "InvalidInstanceID.NotFound"),
    (vms.NoSuchImage, "InvalidAMIID.NotFound"),
    (vms.VmRuns, "IncorrectInstanceState"),
    (vms.VmStopped, "IncorrectInstanceState"),
    (vms.BadName, "InvalidParameterValue"),
    (InvalidNetwork, "InvalidParameterValue"),
    (ConfigError, "InvalidParameterValue"),
)
_NOT_FOUND: Final = {
    "instance": "InvalidInstanceID.NotFound",
    "image": "InvalidAMIID.NotFound",
    "volume": "InvalidVolume.NotFound",
    "snapshot": "InvalidSnapshot.NotFound",
    "key-pair": "InvalidKeyPair.NotFound",
    "placement-group": "InvalidPlacementGroup.Unknown",
    "vpc": "InvalidVpcID.NotFound",
    "subnet": "InvalidSubnetID.NotFound",
    "security-group": "InvalidGroup.NotFound",
    "security-group-rule": "InvalidSecurityGroupRuleId.NotFound",
    "elastic-ip": "InvalidAllocationID.NotFound",
    "network-interface": "InvalidNetworkInterfaceID.NotFound",
}


class Ec2Error(PlasmaError):
    """An error with the code by which EC2's clients recognise it. They retry after a status of 500 or more."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(message)
        self.code = code
        self.status = _STATUS.get(code, 400)


def invalid(message: str) -> Ec2Error:
    """Build the error for a parameter value that cannot be honoured."""
    return Ec2Error("InvalidParameterValue", message)


def not_found(kind: str, name: str) -> Ec2Error:
    """Build the error for a resource that does not exist, or that the caller may not see."""
    return Ec2Error(_NOT_FOUND.get(kind, "InvalidParameterValue"), f"the {kind} {name!r} does not exist")


def translate(error: PlasmaError) -> Ec2Error:
    """Return the EC2 form of any error. A refusal without a code of its own is ``OperationNotPermitted``."""
    if isinstance(error, Ec2Error):
        return error
    code = next((code for kind, code in _CODES if isinstance(error, kind)), "OperationNotPermitted")
    if isinstance(error, Problem) and error.kind.status == _STATUS["UnauthorizedOperation"]:
        code = "UnauthorizedOperation"
    return Ec2Error(code, f"{error}; {error.hint}" if error.hint else str(error))
