"""The form with which the cluster's administrators create a bucket. Other users do that through S3."""

from dataclasses import replace
from typing import Final

from plasmacloud.console.web.forms.model import ARGUMENT, Field, Form, Kind, Target, project_field

BUCKET_FORMS: Final = (
    Form(
        command="s3 bucket create",
        button="Create bucket",
        title="Create a bucket",
        about="The roles in its project decide who may use it.",
        action="cluster.admin",
        target=Target.CLUSTER,
        route="POST /v1/s3/buckets",
        fields=(
            replace(project_field("s3.admin"), option="--project", body="project"),
            Field("name", "Name", option=ARGUMENT, body="name", required=True, help="It is unique in the cluster."),
            Field("quota", "Quota", Kind.BYTES, "--quota", body="quota_bytes", empty="unlimited"),
            Field("versioning", "Keep old versions of objects", Kind.CHECKBOX, "--versioning", body="versioning"),
        ),
        done="Created the bucket {name}",
    ),
)
