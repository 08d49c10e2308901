"""The requests that Terraform sends to the EC2 API, beside many recorded VMs."""

from typing import Final

from bench.features.cases import Area, cli, ec2, untimed
from bench.features.installed import ALL_RECORDS, FLOORS, LOG_IN, ONE_WRITE, RECORDED_VMS, RECORDS, installed_cluster

KEYS: Final = r"(?s)AWS_ACCESS_KEY_ID=(?P<access_key>\S+).*AWS_SECRET_ACCESS_KEY=(?P<secret_key>\S+)"
_ON_REAL_HOSTS: Final = (
    "TagSpecification.1.ResourceType=instance TagSpecification.1.Tag.1.Key=plasma:hosts"
    " TagSpecification.1.Tag.1.Value=n1"
)

AREA: Final = Area(
    installed_cluster,
    RECORDED_VMS,
    "VMs",
    (
        LOG_IN,
        RECORDS,
        untimed(cli("s3 user create admin --iam --service ec2", expect=KEYS)),
        untimed(ec2("DescribeInstances MaxResults=5", expect=r"<instanceId>(?P<recorded>[^<]+)")),
        untimed(ec2("DescribeVolumes MaxResults=5", expect=r"<volumeId>(?P<root>[^<]+)")),
        ec2("DescribeInstances", beside=ALL_RECORDS),
        ec2("DescribeVolumes", beside=ALL_RECORDS),
        ec2("DescribeTags", beside=ALL_RECORDS),
        ec2("DescribeInstances InstanceId.1=$recorded"),
        ec2("DescribeInstanceStatus InstanceId.1=$recorded"),
        ec2("DescribeInstanceAttribute InstanceId=$recorded Attribute=instanceType"),
        ec2("DescribeVolumes VolumeId.1=$root"),
        ec2("DescribeTags Filter.1.Name=resource-id Filter.1.Value.1=$recorded"),
        *(ec2(f"Describe{it}") for it in ("Images", "Snapshots", "Vpcs", "Subnets", "SecurityGroups", "KeyPairs")),
        ec2("CreateTags ResourceId.1=$recorded Tag.1.Key=team Tag.1.Value=team$i", beside=ONE_WRITE),
        ec2("CreateKeyPair KeyName=key$i KeyType=ed25519", beside=ONE_WRITE),
        ec2("DeleteKeyPair KeyName=key$i", beside=ONE_WRITE),
        ec2(
            "CreateSecurityGroup GroupName=ec2-$i GroupDescription=x", beside=ONE_WRITE, expect="<groupId>(?P<id>[^<]+)"
        ),
        ec2("DeleteSecurityGroup GroupId=$id", beside=ONE_WRITE),
        ec2("CreateVolume AvailabilityZone=us-east-1a Size=1", beside=ONE_WRITE, expect="<volumeId>(?P<id>[^<]+)"),
        ec2("DeleteVolume VolumeId=$id", beside=ONE_WRITE),
        ec2(
            f"RunInstances ImageId=ticker InstanceType=c1m64mb MinCount=1 MaxCount=1 {_ON_REAL_HOSTS}",
            beside=ONE_WRITE,
            expect="<instanceId>(?P<id>[^<]+)",
            title="RunInstances",
        ),
        ec2("TerminateInstances InstanceId.1=$id SkipOsShutdown=true", beside=ONE_WRITE),
    ),
    FLOORS,
)
