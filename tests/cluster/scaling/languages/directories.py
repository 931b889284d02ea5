"""Walks, syncs or removes a directory in Python's usual way: `directories.py ACTION DIRECTORY`."""

import os
import shutil
import sys
from pathlib import Path


def save(directory: Path) -> None:
    with (directory / "draft").open("wb") as file:
        file.write(b"x")
        file.flush()
        os.fsync(file.fileno())
    (directory / "draft").replace(directory / "saved")
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


action, top = sys.argv[1:]
if action == "walk":
    print(len(list(os.fwalk(top))))
elif action == "sync":
    for _ in range(10):
        save(Path(top))
else:
    shutil.rmtree(top)
