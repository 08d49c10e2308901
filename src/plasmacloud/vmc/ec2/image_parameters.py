"""Answers SSM's GetParameter for AWS's public image parameters, which modules read even if they are given an image.

An image's ID is its name, so such a parameter stands for the image that is named like its last part. No I/O.
"""

from typing import Annotated, Final

import msgspec

from plasmacloud.vmc.ec2.errors import Ec2Error

CONTENT_TYPE: Final = b"application/x-amz-json-1.1"
TARGET_HEADER: Final = "x-amz-target"
_PREFIX: Final = "/aws/service/ami-"


class _GetParameter(msgspec.Struct, rename="pascal"):
    name: Annotated[str, msgspec.Meta(max_length=2048)]


def get_parameter(target: str, body: bytes) -> bytes:
    """Return the response to an SSM request. Raises `Ec2Error`."""
    if target != "AmazonSSM.GetParameter":
        raise Ec2Error("InvalidAction", "of SSM, this server supports only GetParameter")
    try:
        name = msgspec.json.decode(body, type=_GetParameter).name
    except (msgspec.MsgspecError, UnicodeError) as error:
        raise Ec2Error("ValidationException", str(error)) from None
    if not name.startswith(_PREFIX):
        raise Ec2Error("ParameterNotFound", f"the only parameters are those that begin with {_PREFIX}")
    return msgspec.json.encode(
        {"Parameter": {"Name": name, "Type": "String", "Value": name.rpartition("/")[2], "Version": 1}}
    )


def render_error(error: Ec2Error) -> bytes:
    return msgspec.json.encode({"__type": error.code, "message": str(error)})
