"""An S3 load generator that leaves the CPU to the servers.

One thread serves all connections. It signs headers but not payloads, and lets the kernel discard large responses. Any
response other than a success raises an exception, so a fast error is never counted as an operation.
"""

import functools
import hashlib
import hmac
import itertools
import multiprocessing
import re
import select
import socket
import time
import urllib.parse
from collections.abc import Generator, Iterable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from multiprocessing.synchronize import Event

PORT = 9000
SILENCE_S_MAX = 120
SIGNED_HEADERS = "host;x-amz-content-sha256;x-amz-date"
CONTENT_LENGTH = re.compile(rb"\ncontent-length: (\d+)", re.IGNORECASE)
SCRATCH = bytearray(4 << 20)
# The interval between the reads of a slow download.
SLOW_READ_S = 0.5
# The time in which slow downloads fill the buffers on their way.
SLOW_START_S = 5


class RejectedError(Exception):
    """A response was not a success. The first argument is its status."""


@dataclass(slots=True)
class Call:
    """A request, and afterwards its response."""

    method: str
    path: str
    query: dict[str, object] | None = None
    body: bytes = b""
    # If this is set, the response must have this length, and is not kept.
    discard: int | None = None
    signed_head: bytes = b""
    head: bytes = b""
    response: bytes = b""
    seconds: float = 0

    def elements(self, name: str) -> list[str]:
        return re.findall(f"<{name}>([^<]*)", self.response.decode())

    def etag(self) -> str:
        return str(re.findall(r"(?i)\netag: (\S+)", self.head.decode())[0])


@functools.lru_cache(maxsize=1)
def signing_state(secret: str, second: int) -> tuple[str, str, bytes]:
    """Returns the timestamp, the scope and the signing key."""
    timestamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime(second))
    scope, key = f"{timestamp[:8]}/us-east-1/s3/aws4_request", f"AWS4{secret}".encode()
    for part in scope.split("/"):
        key = hmac.digest(key, part.encode(), "sha256")
    return timestamp, scope, key


def receive(stream: socket.socket) -> Generator[int, None, bytes]:
    yield select.POLLIN
    if not (data := stream.recv(1 << 16)):
        raise ConnectionResetError
    return data


def read_chunks(stream: socket.socket, data: bytearray) -> Generator[int, None, bytes]:
    chunks: list[bytearray] = []
    while not chunks or chunks[-1]:
        while (line_end := data.find(b"\r\n")) < 0:
            data += yield from receive(stream)
        end = line_end + 2 + int(data[:line_end], 16)
        while len(data) < end + 2:
            data += yield from receive(stream)
        chunks.append(data[line_end + 2 : end])
        del data[: end + 2]
    return b"".join(chunks)


def read_response(stream: socket.socket, call: Call) -> Generator[int, None, None]:
    start = b""
    while b"\r\n\r\n" not in start:
        start += yield from receive(stream)
    call.head, _, start = start.partition(b"\r\n\r\n")
    status, length = int(call.head[9:12]), CONTENT_LENGTH.search(call.head)
    if length is None:
        call.response = yield from read_chunks(stream, bytearray(start))
    elif status == 200 and int(length[1]) == call.discard:
        left = call.discard - len(start)
        while left:
            yield select.POLLIN
            if not (count := stream.recv_into(SCRATCH, 0, socket.MSG_TRUNC)):
                raise ConnectionResetError
            left -= count
        return
    else:
        data = bytearray(start)
        while len(data) < int(length[1]):
            data += yield from receive(stream)
        call.response = bytes(data)
    if status not in (200, 206) or call.discard not in (None, len(call.response)):
        raise RejectedError(status, call.method, call.path, call.response[:500])


@dataclass
class Client:
    """Spreads its connections over `addresses`."""

    addresses: list[str]
    access_key: str
    secret_key: str

    def sign(self, call: Call) -> Call:
        """Signs `call` for any connection. Doing so in advance keeps the cost out of a measurement."""
        timestamp, scope, key = signing_state(self.secret_key, int(time.time()))
        query = urllib.parse.urlencode(sorted(call.query.items()), quote_via=urllib.parse.quote) if call.query else ""
        headers = f"host:{self.addresses[0]}:{PORT}\nx-amz-content-sha256:UNSIGNED-PAYLOAD\nx-amz-date:{timestamp}\n"
        canonical = f"{call.method}\n{call.path}\n{query}\n{headers}\n{SIGNED_HEADERS}\nUNSIGNED-PAYLOAD"
        text = f"AWS4-HMAC-SHA256\n{timestamp}\n{scope}\n{hashlib.sha256(canonical.encode()).hexdigest()}"
        head = (
            f"{call.method} {call.path}{query and '?'}{query} HTTP/1.1\n{headers}content-length:{len(call.body)}\n"
            f"authorization:AWS4-HMAC-SHA256 Credential={self.access_key}/{scope}, SignedHeaders={SIGNED_HEADERS}, "
            f"Signature={hmac.digest(key, text.encode(), 'sha256').hex()}\n\n"
        )
        call.signed_head = head.replace("\n", "\r\n").encode()
        return call

    def serve(self, stream: socket.socket, calls: Iterator[Call], times: list[float]) -> Iterator[int]:
        """Makes calls on one connection, and yields the event that it waits for."""
        for call in calls:
            head, began = call.signed_head or self.sign(call).signed_head, time.monotonic()
            # The send buffer is empty, so it takes at least the head.
            sent = stream.sendmsg([head, call.body]) - len(head)
            while sent < len(call.body):
                yield select.POLLOUT
                sent += stream.send(memoryview(call.body)[sent:])
            yield from read_response(stream, call)
            call.body, call.seconds = b"", time.monotonic() - began
            times.append(call.seconds)

    def run(self, calls: Iterable[Call], connections: int = 1) -> list[float]:
        """Makes all calls, and returns their durations."""
        times: list[float] = []
        poll, tasks, queue = select.poll(), {}, iter(calls)
        with ExitStack() as streams:
            for number in range(connections):
                address = self.addresses[number % len(self.addresses)]
                stream = streams.enter_context(socket.create_connection((address, PORT), SILENCE_S_MAX))
                stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                stream.setblocking(False)
                tasks[stream.fileno()] = self.serve(stream, queue, times)
                poll.register(stream, select.POLLOUT)
            while tasks:
                if not (ready := poll.poll(SILENCE_S_MAX * 1000)):
                    raise TimeoutError(f"no response for {SILENCE_S_MAX} s")
                for descriptor, _ in ready:
                    if event := next(tasks[descriptor], 0):
                        poll.modify(descriptor, event)
                    else:
                        poll.unregister(descriptor)
                        del tasks[descriptor]
        return times

    def call(self, method: str, path: str, query: dict[str, object] | None = None, body: bytes = b"") -> Call:
        self.run([call := Call(method, path, query, body)])
        return call


def read_slowly(client: Client, calls: list[Call], bytes_per_s: int, steady: Event, finish: Event) -> None:
    """Reads each response at `bytes_per_s` until `finish` is set, and then to its end."""
    left: dict[socket.socket, int] = {}
    for call in calls:
        stream = socket.socket()
        stream.settimeout(SILENCE_S_MAX)
        # Packets and a window as on a real network, so that the server sees steady progress.
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)
        stream.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 32 << 10)
        stream.connect((client.addresses[0], PORT))
        stream.sendall(client.sign(call).signed_head)
        left[stream] = call.discard or 0
    for stream in left:
        head, _, start = stream.recv(4096).partition(b"\r\n\r\n")
        if head[9:12] != b"200":
            raise RejectedError(head[9:12], start)
        left[stream] -= len(start)

    def read(stream: socket.socket, bytes_max: int) -> None:
        if not (count := stream.recv_into(SCRATCH, bytes_max, socket.MSG_TRUNC)):
            raise ConnectionResetError("a slow download was cut off")
        left[stream] -= count

    began = time.monotonic()
    for number, stream in enumerate(itertools.cycle(left)):
        elapsed = time.monotonic() - began
        if elapsed > SLOW_START_S:
            steady.set()
        if finish.wait(max(0, number * SLOW_READ_S / len(left) - elapsed)):
            break
        read(stream, int(bytes_per_s * SLOW_READ_S))
        if not left[stream]:
            raise ValueError("a slow download has ended during the measurement; lower its speed")
    while unfinished := [stream for stream in left if left[stream]]:
        for stream in unfinished:
            read(stream, len(SCRATCH))


@contextmanager
def slow_downloads(client: Client, calls: list[Call], bytes_per_s: int) -> Iterator[None]:
    """Keeps all `calls` in progress in another process, and fails unless each of them is complete afterwards."""
    context = multiprocessing.get_context("fork")
    steady, finish = context.Event(), context.Event()
    reader = context.Process(target=read_slowly, args=(client, calls, bytes_per_s, steady, finish), daemon=True)
    reader.start()
    while reader.is_alive() and not steady.wait(1):
        pass
    try:
        if steady.is_set():
            yield
    finally:
        finish.set()
        reader.join()
        if reader.exitcode:
            raise ConnectionError("not all slow downloads were served")
