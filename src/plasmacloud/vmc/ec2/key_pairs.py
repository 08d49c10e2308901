"""Key pairs: named SSH public keys, which RunInstances puts into a VM's cloud-init data."""

import base64
import hashlib
import time
from typing import Annotated, Final, Literal

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from msgspec import Meta

from plasmacloud.client import missing
from plasmacloud.vmc.ec2.call import Call
from plasmacloud.vmc.ec2.errors import Ec2Error, not_found
from plasmacloud.vmc.ec2.listing import Listing, filter_paths, select
from plasmacloud.vmc.ec2.query import Document, Parameters, timestamp
from plasmacloud.vmc.ec2.records import Record, derived_id, random_id
from plasmacloud.vmc.ec2.tags import Tagged, tag_set
from plasmacloud.vmc.ec2.view import find
from plasmacloud.vmc.service.vms import Busy

_FILTERS: Final = filter_paths("key-pair-id key-name key-type fingerprint=keyFingerprint")


class DescribeKeyPairs(Listing, frozen=True, kw_only=True):
    """The parameters of DescribeKeyPairs."""

    key_name: tuple[str, ...] = ()
    key_pair_id: tuple[str, ...] = ()
    include_public_key: bool = False


class NewKeyPair(Tagged, frozen=True, kw_only=True):
    """The parameters that CreateKeyPair and ImportKeyPair share."""

    key_name: Annotated[str, Meta(min_length=1, max_length=255)]


class CreateKeyPair(NewKeyPair, frozen=True, kw_only=True):
    """The parameters of CreateKeyPair."""

    key_type: Literal["rsa", "ed25519"] = "rsa"
    key_format: Literal["pem"] = "pem"


class ImportKeyPair(NewKeyPair, frozen=True, kw_only=True):
    """The parameters of ImportKeyPair."""

    public_key_material: Annotated[str, Meta(max_length=8192)]


class DeleteKeyPair(Parameters, frozen=True, kw_only=True):
    """The parameters of DeleteKeyPair."""

    key_name: str = ""
    key_pair_id: str = ""


def key_id(name: str) -> str:
    """Return the ID of a key pair's record. It follows from the name, which keeps names unique."""
    return derived_id("key", name)


def _fingerprint(public_key: str) -> str:
    """Return the fingerprint that EC2 gives an imported key: MD5 for RSA, and otherwise OpenSSH's SHA-256."""
    if public_key.startswith("ssh-rsa "):
        key = serialization.load_ssh_public_key(public_key.encode())
        der = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        return hashlib.md5(der, usedforsecurity=False).digest().hex(":")
    return base64.b64encode(hashlib.sha256(base64.b64decode(public_key.split()[1])).digest()).decode()


def _key_pair(record: Record) -> Document:
    return {
        "keyPairId": record.key_pair_id or key_id(record.name),
        "keyName": record.name,
        "keyType": record.public_key.split()[0].removeprefix("ssh-"),
        "keyFingerprint": _fingerprint(record.public_key),
        "createTime": timestamp(record.created_s),
        "tagSet": tag_set(record.tags),
    }


async def describe_key_pairs(call: Call, asked: DescribeKeyPairs) -> Document:
    for name in asked.key_name:
        if key_id(name) not in call.view.key_pairs:
            raise not_found("key-pair", name)
    documents = {
        name: _key_pair(record) | {"publicKey": record.public_key if asked.include_public_key else None}
        for name, record in call.view.key_pairs.items()
    }
    by_id = [find("key-pair", call.view.key_pair_ids, name) for name in asked.key_pair_id]
    page, _ = select(asked, "key-pair", documents, [*by_id, *map(key_id, asked.key_name)], _FILTERS)
    return {"keySet": page}


async def import_key_pair(call: Call, asked: ImportKeyPair) -> Document:
    try:
        (line,) = base64.b64decode(asked.public_key_material).decode().strip().splitlines()
        serialization.load_ssh_public_key(line.encode())
    except (ValueError, UnsupportedAlgorithm):  # The message never quotes the material, which may be a private key.
        raise Ec2Error("InvalidKey.Format", "PublicKeyMaterial must be one public key in OpenSSH's format") from None
    call.authorize(call.qualify(key_id(asked.key_name)))
    return await _store(call, asked, " ".join(line.split()))


async def create_key_pair(call: Call, asked: CreateKeyPair) -> Document:
    call.authorize(call.qualify(key_id(asked.key_name)))
    is_rsa = asked.key_type == "rsa"
    key = rsa.generate_private_key(65537, 2048) if is_rsa else ed25519.Ed25519PrivateKey.generate()
    layout = PrivateFormat.TraditionalOpenSSL if is_rsa else PrivateFormat.OpenSSH
    stored = await _store(call, asked, key.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode())
    return stored | {"keyMaterial": key.private_bytes(Encoding.PEM, layout, NoEncryption()).decode()}


async def _store(call: Call, asked: NewKeyPair, public_key: str) -> Document:
    name = key_id(asked.key_name)
    record = Record(
        tags=asked.tags_for("key-pair"),
        name=asked.key_name,
        created_s=time.time(),
        public_key=public_key,
        key_pair_id=random_id("key"),
    )
    document = _key_pair(record)
    if not await call.commit_new(call.storing({name: record}).when(missing(call.key(name)))):
        if name not in call.view.key_pairs:
            raise Busy(f"the project {call.project} was changed by another request", hint="try again")
        raise Ec2Error("InvalidKeyPair.Duplicate", f"the key pair {asked.key_name!r} already exists")
    return document


async def delete_key_pair(call: Call, asked: DeleteKeyPair) -> Document:
    if not asked.key_name and not asked.key_pair_id:
        raise Ec2Error("MissingParameter", "the parameter KeyName or KeyPairId is required")
    name = key_id(asked.key_name) if asked.key_name else call.view.key_pair_ids.get(asked.key_pair_id, "")
    exists = name in call.view.key_pairs
    call.authorize(*([call.qualify(name)] if exists else []))
    if asked.key_pair_id and call.view.key_pair_ids.get(asked.key_pair_id, "") != (name if exists else ""):
        raise Ec2Error("InvalidParameterCombination", "KeyName and KeyPairId do not name the same key pair")
    if exists:  # As in EC2, deleting a key pair that does not exist succeeds.
        await call.client.txn(call.storing({name: None}))
    return {"return": True}
