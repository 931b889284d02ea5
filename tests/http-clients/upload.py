"""Sends a file with one client, as tests/cluster/http/refusals.rs describes. The arguments are the client and the file."""

import ssl
import subprocess
import sys
import urllib.request
from pathlib import Path

import requests  # type: ignore[import-untyped, unused-ignore]

CLIENT, FILE = sys.argv[1:]
CA = "quorumfs-tls/ca.pem"
SESSION = requests.Session()


def run(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, check=False)


def with_curl(method: str, url: str, headers: list[str]) -> str:
    options = {
        "curl-1.1": ["--http1.1", "-HExpect:"],
        "curl-expect": ["--http1.1", "-HExpect: 100-continue"],
        "curl-impatient": ["--http1.1", "-HExpect: 100-continue", "--expect100-timeout", "0.001"],
        "curl-2": ["--http2"],
    }[CLIENT]
    options += [f"-H{header}" for header in headers]
    done = run("curl", "-sS", "--cacert", CA, "-o/dev/null", "-w%{http_code} %{http_version}", "-X", method, "-T", FILE, *options, url)
    return done.stderr if done.returncode else done.stdout


def with_requests(method: str, url: str, headers: list[str]) -> str:
    fields = dict(header.split(": ", 1) for header in headers)
    return f"{SESSION.request(method, url, headers=fields, data=Path(FILE).read_bytes(), verify=CA).status_code} 1.1"


def with_wget(method: str, url: str, _: list[str]) -> str:
    login = ["--user=any", f"--password={Path('password').read_text()}"]
    done = run("wget", "-S", "-O/dev/null", "--tries=1", f"--ca-certificate={CA}", *login, f"--method={method}", f"--body-file={FILE}", url)
    return done.stderr if done.returncode else done.stderr.rsplit("HTTP/1.1 ", 1)[1][:3] + " 1.1"


def with_urllib(method: str, url: str, _: list[str]) -> str:
    known = urllib.request.HTTPPasswordMgrWithDefaultRealm()
    known.add_password(None, url, "any", Path("password").read_text())
    https = urllib.request.HTTPSHandler(context=ssl.create_default_context(cafile=CA))
    opener = urllib.request.build_opener(urllib.request.HTTPBasicAuthHandler(known), https)
    return f"{opener.open(urllib.request.Request(url, Path(FILE).read_bytes(), method=method)).status} 1.1"


def main() -> None:
    send = {"curl": with_curl, "requests": with_requests, "wget": with_wget, "urllib": with_urllib}[CLIENT.split("-")[0]]
    for line in sys.stdin:
        method, url, *headers = line.rstrip("\n").split("\t")
        try:
            print(" ".join(send(method, url, headers).split()))
        except OSError as error:
            print(repr(error))


main()
