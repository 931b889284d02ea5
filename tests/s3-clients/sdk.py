#!/usr/bin/env python3
"""boto3, which parses every response by the S3 model and verifies the checksums of downloads."""

import hashlib
import io
import os
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable

import boto3  # type: ignore[import-not-found]

ENDPOINT = os.environ["AWS_ENDPOINT_URL"]
BUCKET = {"Bucket": "bucket"}
s3 = boto3.client("s3", endpoint_url=ENDPOINT)


def fails(code: str, call: Callable[..., object], **arguments: object) -> None:
    try:
        call(**BUCKET, **arguments)
    except s3.exceptions.ClientError as error:
        found = error.response["Error"]
        assert code == "304" or found["Resource"].startswith("/bucket"), found
    else:
        found = {}
    assert found.get("Code") == code, (code, found)


def read(key: str, **arguments: object) -> bytes:
    return bytes(s3.get_object(**BUCKET, Key=key, **arguments)["Body"].read())


def fetch(url: str, method: str = "GET", body: bytes | None = None, media_type: str = "a/b") -> bytes:
    """Returns the body of the response, even of an error."""
    context = ssl.create_default_context(cafile=os.environ.get("AWS_CA_BUNDLE"))
    request = urllib.request.Request(url, body, {"Content-Type": media_type}, method=method)
    try:
        with urllib.request.urlopen(request, context=context) as response:
            return bytes(response.read())
    except urllib.error.HTTPError as error:
        return error.read()


def objects() -> None:
    data = os.urandom(100_000)
    headers = {"ContentType": "text/x-test", "CacheControl": "no-cache", "Metadata": {"colour": "deep  blue"}}
    etag = s3.put_object(**BUCKET, Key="object", Body=data, **headers)["ETag"]
    assert etag == f'"{hashlib.md5(data).hexdigest()}"'
    s3.copy_object(**BUCKET, Key="copy", CopySource="bucket/object")
    for key in ("object", "copy"):
        head = s3.head_object(**BUCKET, Key=key, ChecksumMode="ENABLED")
        assert head == {**head, **headers, "ETag": etag}, head
        assert "ChecksumCRC32" in head and "ContentEncoding" not in head, head
        assert read(key) == data
    assert read("object", Range="bytes=-10") == data[-10:]
    fails("304", s3.get_object, Key="object", IfNoneMatch=etag)
    fails("InvalidRange", s3.get_object, Key="object", Range="bytes=100000-")
    fails("PreconditionFailed", s3.put_object, Key="object", Body=data, IfNoneMatch="*")
    s3.put_object(**BUCKET, Key="object", Body=b"", IfMatch=etag)
    assert read("object") == b""
    for algorithm in ("SHA1", "SHA256"):
        assert f"Checksum{algorithm}" in s3.put_object(**BUCKET, Key="sum", Body=data, ChecksumAlgorithm=algorithm)
        assert read("sum") == data


def multipart() -> None:
    data, back = os.urandom(9 << 20), io.BytesIO()
    s3.upload_fileobj(io.BytesIO(data), "bucket", "large")
    s3.download_fileobj("bucket", "large", back)
    assert back.getvalue() == data
    assert read("large", PartNumber=2) == data[8 << 20 :]
    wanted = ["ObjectParts", "ObjectSize", "Checksum"]
    attributes = s3.get_object_attributes(**BUCKET, Key="large", ObjectAttributes=wanted)
    assert attributes["Checksum"]["ChecksumCRC32"].endswith("-2"), attributes
    assert (attributes["ObjectSize"], attributes["ObjectParts"]["TotalPartsCount"]) == (len(data), 2), attributes

    upload = {"Key": "aborted", "UploadId": s3.create_multipart_upload(**BUCKET, Key="aborted")["UploadId"]}
    s3.upload_part(**BUCKET, **upload, PartNumber=7, Body=b"part")
    assert [(part["PartNumber"], part["Size"]) for part in s3.list_parts(**BUCKET, **upload)["Parts"]] == [(7, 4)]
    assert [found["Key"] for found in s3.list_multipart_uploads(**BUCKET)["Uploads"]] == ["aborted"]
    s3.abort_multipart_upload(**BUCKET, **upload)
    fails("NoSuchUpload", s3.list_parts, **upload)


def listings() -> None:
    keys = sorted(f"list/{name}" for name in ("a b", "a+b", "a%2Fb", "a.b", "a/b", "a/c/d", "a0", "line\nbreak", "ü"))
    for key in keys:
        s3.put_object(**BUCKET, Key=key)
    for version in ("list_objects", "list_objects_v2"):
        paginator, arguments = s3.get_paginator(version), {**BUCKET, "Prefix": "list/", "MaxKeys": 2}
        assert list(paginator.paginate(**arguments).search("Contents[].Key")) == keys
        level = paginator.paginate(**arguments, Delimiter="/").build_full_result()
        assert level["CommonPrefixes"] == [{"Prefix": "list/a/"}] and len(level["Contents"]) == len(keys) - 2, level
    versions = s3.get_paginator("list_object_versions").paginate(**BUCKET, Prefix="list/", MaxKeys=2)
    assert list(versions.search("Versions[].[Key, VersionId, IsLatest]")) == [[key, "null", True] for key in keys]


def presigned_urls() -> None:
    version_4 = boto3.client("s3", endpoint_url=ENDPOINT, config=boto3.session.Config(signature_version="s3v4"))
    target = {**BUCKET, "Key": "pre signed+ü"}
    # By default, boto3 presigns with signature version 2.
    for signer, parameter in ((s3, "AWSAccessKeyId"), (version_4, "X-Amz-Credential")):
        url = signer.generate_presigned_url("put_object", {**target, "ContentType": "a/b"})
        assert parameter in url and fetch(url, "PUT", parameter.encode()) == b""
        url = signer.generate_presigned_url("get_object", {**target, "ResponseContentDisposition": 'inline; a="ü b"'})
        assert fetch(url) == parameter.encode()
        denial = fetch(url.replace("signed", "forged", 1))
        assert b"SignatureDoesNotMatch" in denial and b"<RequestId>" in denial, denial
        assert b"<Key>object</Key>" in fetch(signer.generate_presigned_url("list_objects", dict(BUCKET)))

        own = {"success_action_status": "201", "x-amz-meta-a": parameter}
        form = signer.generate_presigned_post("bucket", "form/${filename}", dict(own), [{name: own[name]} for name in own])
        assert f"<Location>{ENDPOINT}/bucket/form/a%20b</Location>".encode() in post(form["url"], form["fields"])
        assert read("form/a b") == b"by form"
        assert s3.head_object(**BUCKET, Key="form/a b")["Metadata"] == {"a": parameter}
        assert b"AccessDenied" in post(form["url"], {**form["fields"], "key": "elsewhere"})
        other = signer.generate_presigned_post("bucket", "elsewhere")["fields"]
        forged = {name: form["fields"][name] if "signature" in name else value for name, value in other.items()}
        assert b"SignatureDoesNotMatch" in post(form["url"], forged)


def post(url: str, fields: dict[str, str]) -> bytes:
    parts = [f'name="{name}"\r\n\r\n{value}' for name, value in fields.items()] + ['name="file"; filename="a b"\r\n\r\nby form']
    body = "".join(f"--x\r\nContent-Disposition: form-data; {part}\r\n" for part in parts) + "--x--\r\n"
    return fetch(url, "POST", body.encode(), "multipart/form-data; boundary=x")


def tags_of(key: str) -> dict[str, str]:
    return {tag["Key"]: tag["Value"] for tag in s3.get_object_tagging(**BUCKET, Key=key)["TagSet"]}


def tags() -> None:
    s3.put_object(**BUCKET, Key="tagged", Tagging="a=1&b=%C3%BC")
    assert s3.get_object(**BUCKET, Key="tagged")["TagCount"] == 2
    s3.copy_object(**BUCKET, Key="copy", CopySource="bucket/tagged", MetadataDirective="REPLACE")
    assert tags_of("copy") == {"a": "1", "b": "ü"}
    s3.copy_object(**BUCKET, Key="copy", CopySource="bucket/tagged", TaggingDirective="REPLACE", Tagging="c=")
    assert tags_of("copy") == {"c": ""}
    s3.put_object(**BUCKET, Key="tagged")
    assert tags_of("tagged") == {}
    s3.upload_fileobj(io.BytesIO(bytes(9 << 20)), "bucket", "tagged", {"Tagging": "d=4"})
    assert tags_of("tagged") == {"d": "4"}
    before = s3.head_object(**BUCKET, Key="tagged", PartNumber=2)
    s3.put_object_tagging(**BUCKET, Key="tagged", Tagging={"TagSet": [{"Key": "e", "Value": "5"}]})
    after = s3.head_object(**BUCKET, Key="tagged", PartNumber=2)
    assert tags_of("tagged") == {"e": "5"} and after == {**before, "ResponseMetadata": after["ResponseMetadata"]}
    s3.delete_object_tagging(**BUCKET, Key="tagged")
    assert tags_of("tagged") == {}
    fails("NoSuchKey", s3.delete_object_tagging, Key="absent")


def harmless_requests() -> None:
    rules = [{"AllowedOrigins": ["*"], "AllowedMethods": ["GET"], "ExposeHeaders": ["ETag"], "MaxAgeSeconds": 5}]
    s3.put_bucket_cors(**BUCKET, CORSConfiguration={"CORSRules": rules})
    assert s3.get_bucket_cors(**BUCKET)["CORSRules"] == rules
    s3.put_bucket_acl(**BUCKET, ACL="private")
    acl = s3.get_object_acl(**BUCKET, Key="object")
    s3.put_object_acl(**BUCKET, Key="object", AccessControlPolicy={"Owner": acl["Owner"], "Grants": acl["Grants"]})
    s3.put_bucket_versioning(**BUCKET, VersioningConfiguration={"Status": "Suspended"})
    s3.put_bucket_logging(**BUCKET, BucketLoggingStatus={})
    s3.put_bucket_notification_configuration(**BUCKET, NotificationConfiguration={})
    s3.put_public_access_block(**BUCKET, PublicAccessBlockConfiguration={"BlockPublicAcls": True})
    block = s3.get_public_access_block(**BUCKET)["PublicAccessBlockConfiguration"]
    assert len(block) == 4 and [name for name, is_on in block.items() if is_on] == ["BlockPublicAcls"]
    s3.delete_public_access_block(**BUCKET)
    fails("NoSuchPublicAccessBlockConfiguration", s3.get_public_access_block)
    assert s3.get_bucket_ownership_controls(**BUCKET)["OwnershipControls"] == {"Rules": [{"ObjectOwnership": "ObjectWriter"}]}
    ownership = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
    s3.put_bucket_ownership_controls(**BUCKET, OwnershipControls=ownership)
    assert s3.get_bucket_ownership_controls(**BUCKET)["OwnershipControls"] == ownership
    assert not s3.list_bucket_inventory_configurations(**BUCKET)["IsTruncated"]
    for setting in ("cors", "encryption", "lifecycle", "ownership_controls", "policy", "replication", "tagging", "website"):
        getattr(s3, f"delete_bucket_{setting}")(**BUCKET)
    assert fetch(s3.generate_presigned_url("put_object", {**BUCKET, "Key": "typed"}) + "&Cache-Control=a", "PUT", b"") == b""
    assert s3.head_object(**BUCKET, Key="typed")["CacheControl"] == "a"
    s3.put_object(**BUCKET, Key="control\x01\x1b")


def unsupported_features() -> None:
    assert "Status" not in s3.get_bucket_versioning(**BUCKET)
    fails("NotImplemented", s3.put_bucket_versioning, VersioningConfiguration={"Status": "Enabled"})
    fails("NoSuchBucketPolicy", s3.get_bucket_policy)
    fails("OwnershipControlsNotFoundError", s3.get_bucket_ownership_controls)
    fails("InvalidArgument", s3.put_bucket_ownership_controls, OwnershipControls={"Rules": [{"ObjectOwnership": "Other"}]})
    fails("AccessControlListNotSupported", s3.put_bucket_acl, GrantRead="id=quorumfs")
    fails("AccessControlListNotSupported", s3.put_bucket_acl, AccessControlPolicy={"Owner": {"ID": "quorumfs"}})
    fails("NoSuchLifecycleConfiguration", s3.get_bucket_lifecycle_configuration)
    fails("NotImplemented", s3.put_object, Key="secret", Body=b"x", ServerSideEncryption="AES256")
    fails("NoSuchKey", s3.get_object, Key="secret")
    s3.put_object(**BUCKET, Key="plain", Body=b"x")
    assert s3.list_object_annotations(**BUCKET, Key="plain")["Annotations"] == []
    fails("NoSuchKey", s3.list_object_annotations, Key="secret")
    fails("NoSuchAnnotation", s3.get_object_annotation, Key="plain", AnnotationName="a")
    fails("NotImplemented", s3.put_object_annotation, Key="plain", AnnotationName="a", AnnotationPayload=b"y")
    fails("NotImplemented", s3.delete_object_annotation, Key="plain", AnnotationName="a")
    assert read("plain") == b"x"


s3.create_bucket(**BUCKET, ObjectOwnership="ObjectWriter")
assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["bucket"]
objects()
multipart()
listings()
presigned_urls()
tags()
harmless_requests()
unsupported_features()
fails("BucketNotEmpty", s3.delete_bucket)
everything = [{"Key": found["Key"], "VersionId": "null"} for found in s3.list_object_versions(**BUCKET)["Versions"]]
assert len(s3.delete_objects(**BUCKET, Delete={"Objects": everything})["Deleted"]) == len(everything)
s3.delete_bucket(**BUCKET)
fails("NoSuchBucket", s3.list_objects_v2)
