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
    else:
        found = {}
    assert found.get("Code") == code, (code, found)


def read(key: str, **arguments: object) -> bytes:
    return bytes(s3.get_object(**BUCKET, Key=key, **arguments)["Body"].read())


def fetch(url: str, method: str = "GET", body: bytes | None = None) -> bytes:
    """Returns the body of the response, even of an error."""
    context = ssl.create_default_context(cafile=os.environ.get("AWS_CA_BUNDLE"))
    try:
        with urllib.request.urlopen(urllib.request.Request(url, body, method=method), context=context) as response:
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
    attributes = s3.get_object_attributes(**BUCKET, Key="large", ObjectAttributes=["ObjectParts", "ObjectSize"])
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


def presigned_urls() -> None:
    signer = boto3.client("s3", endpoint_url=ENDPOINT, config=boto3.session.Config(signature_version="s3v4"))
    target = {**BUCKET, "Key": "pre signed+ü"}
    assert fetch(signer.generate_presigned_url("put_object", target), "PUT", b"by link") == b""
    assert fetch(signer.generate_presigned_url("get_object", target)) == b"by link"
    # By default, boto3 presigns with signature version 2. The error must name the remedy.
    assert b"s3v4" in fetch(s3.generate_presigned_url("get_object", target))


def unsupported_features() -> None:
    assert "Status" not in s3.get_bucket_versioning(**BUCKET)
    fails("NotImplemented", s3.put_bucket_versioning, VersioningConfiguration={"Status": "Enabled"})
    fails("NoSuchBucketPolicy", s3.get_bucket_policy)
    fails("NoSuchLifecycleConfiguration", s3.get_bucket_lifecycle_configuration)
    fails("NotImplemented", s3.put_object, Key="secret", Body=b"x", ServerSideEncryption="AES256")
    fails("NoSuchKey", s3.get_object, Key="secret")


s3.create_bucket(**BUCKET)
assert [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]] == ["bucket"]
objects()
multipart()
listings()
presigned_urls()
unsupported_features()
fails("BucketNotEmpty", s3.delete_bucket)
everything = [{"Key": found["Key"]} for found in s3.list_objects_v2(**BUCKET)["Contents"]]
assert len(s3.delete_objects(**BUCKET, Delete={"Objects": everything})["Deleted"]) == len(everything)
s3.delete_bucket(**BUCKET)
fails("NoSuchBucket", s3.list_objects_v2)
