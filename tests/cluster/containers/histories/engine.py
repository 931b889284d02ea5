#!/usr/bin/python3 -IS
# mypy: allow-untyped-defs, allow-untyped-calls
"""Stands in for `docker` on a test machine, for the judge and for the plugin. It also runs the containers of pods.

As in Docker: `volume create` skips Create when Get succeeds, a request is repeated while the plugin is away, and a container that exits is
started again, but a start that fails is not repeated. Every container has `restart: always`, and its working directory in its volume.

A container appends a numbered record at its start and whenever the file `tick` changes. Once `fsync` has returned, it notes the record in
the file `ledger`. It exits at its first error. Both files are outside all machines, beside their disks.
"""

import ctypes
import fcntl
import functools
import json
import os
import re
import socket
import sys
import time

CONTAINERS, RUNNING = "/var/lib/engine", "/run/engine"
JUDGE = os.path.dirname(os.path.dirname(os.path.realpath(__file__)))
PLUGIN_PATIENCE, STOP_PATIENCE = 15, 10
CLONE_NEWNS, MS_BIND, MS_REC, MS_PRIVATE, MNT_DETACH = 0x20000, 0x1000, 0x4000, 0x40000, 2


class Failure(Exception):
    pass


def read(path):
    try:
        with open(path) as file:
            return file.read()
    except FileNotFoundError:
        return ""


def write(path, text):
    with open(f"{RUNNING}/draft-{os.getpid()}" if path.startswith(RUNNING) else path, "w") as file:
        file.write(text)
    os.rename(file.name, path)


def call(method, volume, **fields):
    body, end = json.dumps({"Name": volume, **fields}), time.monotonic() + PLUGIN_PATIENCE
    while True:
        try:
            with socket.socket(socket.AF_UNIX) as plugin:
                plugin.connect("/run/docker/plugins/quorumfs.sock")
                headers = f"Content-Length: {len(body)}\r\n"
                plugin.sendall(f"POST /VolumeDriver.{method} HTTP/1.0\r\n{headers}\r\n{body}".encode())
                reply = json.loads(plugin.makefile("rb").read().partition(b"\r\n\r\n")[2])
        except (OSError, ValueError) as error:
            if time.monotonic() > end:
                raise Failure(f"{method}: {error}")
            time.sleep(0.5)
            continue
        if reply.get("Err"):
            raise Failure(f"VolumeDriver.{method}: {reply['Err']}")
        return reply


def contain(source, volume, log, has_started):
    """Becomes a container, which sees no mount but its own."""
    libc, host = ctypes.CDLL(None, use_errno=True), socket.gethostname()
    try:
        if (libc.unshare(CLONE_NEWNS) or libc.mount(None, b"/", None, MS_REC | MS_PRIVATE, None)
                or libc.mount(source.encode(), b"/mnt", None, MS_BIND, None) or libc.umount2(b"/run", MNT_DETACH)):
            raise OSError(ctypes.get_errno(), "cannot bind the volume")
        os.chdir("/mnt")
        os.listdir(".")
        has_started()
        writer, ledger = f"{host} {os.urandom(4).hex()}", os.open(f"{JUDGE}/ledger", os.O_WRONLY | os.O_APPEND)
        for number in range(sys.maxsize):
            tick = read(f"{JUDGE}/tick")
            # The judge pauses all writers with this lock.
            fcntl.flock(ledger, fcntl.LOCK_SH)
            file = os.open(log, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
            os.write(file, f"{writer} {number}\n".encode())
            os.fsync(file)
            os.write(ledger, f"{volume} {writer} {number}\n".encode())
            os.close(file)
            fcntl.flock(ledger, fcntl.LOCK_UN)
            while read(f"{JUDGE}/tick") == tick:
                time.sleep(0.1)
    except OSError as error:
        print(f"the container of {volume} exits: {error}", file=sys.stderr, flush=True)
    finally:
        os._exit(1)


def detach():
    os.setsid()
    log = os.open(f"{JUDGE}/engine-{socket.gethostname()}", os.O_WRONLY | os.O_APPEND | os.O_CREAT)
    os.dup2(log, 1), os.dup2(log, 2)


def lock(path, patience):
    file = open(path, "w")  # noqa: SIM115 (the caller holds the lock by keeping the file)
    end = time.monotonic() + patience
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return file
        except BlockingIOError:
            if time.monotonic() >= end:
                return None
            time.sleep(0.05)


def kill(process):
    try:
        if process:
            os.kill(int(process), 9)
    except ProcessLookupError:
        pass


def monitor(name, volume, log, report):
    """Runs a container until it is stopped, or fails to start."""
    state = f"{RUNNING}/{name}"
    while not os.path.exists(f"{state}.stopped"):
        user = os.urandom(32).hex()
        try:
            call("Get", volume)
            source = call("Mount", volume, ID=user)["Mountpoint"]
        except Failure as failure:
            print(failure, flush=True)
            write(f"{state}.error", str(failure))
            return report(str(failure))
        started, starting = os.pipe()
        if not (child := os.fork()):
            contain(source, volume, log, functools.partial(os.write, starting, b"!"))
        os.close(starting)
        write(f"{state}.pid", str(child))
        if os.path.exists(f"{state}.stopped"):
            kill(child)
        has_started = os.read(started, 1)
        os.close(started)
        write(f"{state}.error", "" if has_started else "cannot enter the working directory")
        report(read(f"{state}.error"))
        os.waitpid(child, 0)
        os.remove(f"{state}.pid")
        try:
            call("Unmount", volume, ID=user)
        except Failure as failure:
            print(failure, flush=True)
        if not has_started:
            return
        if not os.path.exists(f"{state}.stopped"):
            time.sleep(0.5)


def start(name):
    """Returns a pipe that yields a line with the error, if any."""
    state, (result, reporter) = f"{RUNNING}/{name}", os.pipe()
    if not os.fork():
        os.close(result)
        detach()

        def report(error):
            try:
                os.write(reporter, f"{error}\n".encode())
            except BrokenPipeError:
                pass

        is_stopped = os.path.exists(f"{state}.stopped")
        held = lock(f"{state}.lock", STOP_PATIENCE if is_stopped else 0)
        if not read(f"{CONTAINERS}/{name}"):
            report("no such container")
        elif held:
            if is_stopped:
                os.remove(f"{state}.stopped")
            volume, log = read(f"{CONTAINERS}/{name}").split()
            monitor(name, volume, log, report)
        else:
            report("the container is still stopping" if is_stopped else "")
        os._exit(0)
    os.close(reporter)
    return os.fdopen(result)


def stop(name):
    write(f"{RUNNING}/{name}.stopped", "")
    kill(read(f"{RUNNING}/{name}.pid"))
    lock(f"{RUNNING}/{name}.lock", STOP_PATIENCE)


def facts(name):
    if not read(f"{CONTAINERS}/{name}"):
        raise Failure(f"no such container: {name}")
    process = int(read(f"{RUNNING}/{name}.pid") or 0)
    return {
        ".Id": name, ".ID": name, ".State.Pid": process, ".State": {"Running": bool(process), "Error": read(f"{RUNNING}/{name}.error")},
        ".State.Status": "running" if process else "exited", ".HostConfig.AutoRemove": False, ".HostConfig.RestartPolicy.Name": "always",
    }


def render(template, values):
    def field(match):
        value = values[match[2]]
        return value if isinstance(value, str) and not match[1] else json.dumps(value)

    return re.sub(r"{{(json )?(.*?)}}", field, template)


def main(*words):
    for directory in CONTAINERS, RUNNING:
        os.makedirs(directory, exist_ok=True)
    names = sorted(os.listdir(CONTAINERS))
    match words:
        case ["volume", "create", volume, *options]:
            try:
                call("Get", volume)
            except Failure:
                call("Create", volume, Opts=dict(option.split("=") for option in options))
        case ["volume", "ls"]:
            call("List", "")
        case ["volume", "rm", volume]:
            call("Get", volume), call("Remove", volume)
        case ["create", name, volume, log]:
            write(f"{CONTAINERS}/{name}", f"{volume} {log}")
        case ["start", name]:
            if error := start(name).readline().strip():
                raise Failure(error)
        case ["stop", name]:
            stop(name)
        case ["rm", name]:
            stop(name)
            if name in names:
                os.remove(f"{CONTAINERS}/{name}")
        case ["cp", name]:
            volume, user = read(f"{CONTAINERS}/{name}").split()[0], os.urandom(32).hex()
            call("Mount", volume, ID=user), call("Unmount", volume, ID=user)
        case ["boot"]:
            for result in [start(name) for name in names]:
                print(result.readline().strip())
        case ["shutdown"]:
            for name in names:
                stop(name)
        case ["ps", *options]:
            filters = [option.split("=", 1) for option in options if "=" in option]
            for name in names:
                known = {"volume": read(f"{CONTAINERS}/{name}").split()[0], "status": facts(name)[".State.Status"]}
                is_chosen = all([key, known[key]] in filters for key, _ in filters)
                if is_chosen and ("--all" in options or known["status"] == "running"):
                    print(name)
        case ["inspect", "--format", template, *chosen]:
            for name in chosen:
                print(render(template, facts(name)))
        case ["pod-start", source, volume, log]:
            # The kubelet watches the lock.
            if (held := lock(f"pod-{volume}", 0)) and not (child := os.fork()):
                detach()
                contain(source, volume, log, lambda: None)
            elif held:
                write(f"{RUNNING}/pod-{volume}", str(child))
        case ["pod-stop", volume]:
            kill(read(f"{RUNNING}/pod-{volume}"))
        case _:
            raise NotImplementedError(words)


try:
    main(*sys.argv[1:])
except Failure as failure:
    sys.exit(str(failure))
