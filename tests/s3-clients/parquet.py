#!/usr/bin/env python3
"""pyarrow, which uses the AWS SDK for C++ and folder markers: Parquet datasets shared between S3 and a mount."""

import os

import pyarrow as pa  # type: ignore[import-not-found]
from pyarrow import fs, parquet

s3 = fs.S3FileSystem(
    endpoint_override=os.environ["AWS_ENDPOINT_URL"],
    access_key=os.environ["AWS_ACCESS_KEY_ID"],
    secret_key=os.environ["AWS_SECRET_ACCESS_KEY"],
    region="us-east-1",
    allow_bucket_creation=True,
    allow_bucket_deletion=True,
)
mounted = os.environ["MOUNT"] + "/bucket"
rows = range(3000)
# At 12 MB, the table is uploaded in parts.
table = pa.table({"id": rows, "year": [2020 + row % 3 for row in rows], "data": [os.urandom(4000) for _ in rows]})
small = table.select(["id", "year"])

s3.create_dir("bucket")
parquet.write_table(table, "bucket/table.parquet", filesystem=s3, row_group_size=500)
assert parquet.read_table(f"{mounted}/table.parquet") == table
assert parquet.read_table("bucket/table.parquet", filesystem=s3, filters=[("id", ">=", 2900)]) == table[2900:]

parquet.write_to_dataset(small, "bucket/by-s3", partition_cols=["year"], filesystem=s3)
parquet.write_to_dataset(small, f"{mounted}/by-mount", partition_cols=["year"])
for name in ("by-s3", "by-mount"):
    for path, filesystem in ((f"bucket/{name}", s3), (f"{mounted}/{name}", None)):
        found = parquet.read_table(path, filesystem=filesystem, filters=[("year", "=", 2021)])
        assert sorted(found["id"].to_pylist()) == list(rows[1::3]), path

s3.create_dir("bucket/empty/inner")
assert os.listdir(f"{mounted}/empty/inner") == []
s3.move("bucket/table.parquet", "bucket/moved.parquet")
s3.delete_dir("bucket/by-s3")
listed = {entry.base_name: entry.is_file for entry in s3.get_file_info(fs.FileSelector("bucket"))}
assert listed == {"by-mount": False, "empty": False, "moved.parquet": True}, listed
