"""Begins uploads until the node has no connection left, creates the file `full`, and keeps them going. The arguments are the node and a header."""

import socket
import ssl
import sys
import time
from pathlib import Path

NODE, HEADER = sys.argv[1:]
HOST, PORT = NODE.rsplit(":", 1)
TLS = ssl.create_default_context(cafile="quorumfs-tls/ca.pem")

uploads: list[ssl.SSLSocket] = []
while True:
    upload = TLS.wrap_socket(socket.create_connection((HOST, int(PORT))), server_hostname=HOST)
    head = f"PUT /upload/inbox/{len(uploads)} HTTP/1.1\r\nHost: {NODE}\r\n{HEADER}\r\nContent-Length: 10000\r\nExpect: 100-continue\r\n\r\n"
    upload.sendall(head.encode())
    if not upload.recv(4096).startswith(b"HTTP/1.1 100 "):
        upload.close()
        break
    uploads.append(upload)
Path("full").touch()
while True:
    for upload in uploads:
        upload.sendall(b" ")
    time.sleep(1)
