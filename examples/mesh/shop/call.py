#!/usr/bin/python3
"""Calls a URL and counts the answers. For tcp://HOST:PORT the answer is the server's greeting."""

import argparse
import socket
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from urllib.parse import urlsplit

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("url")
parser.add_argument("-X", dest="method", default="GET")
parser.add_argument("-H", dest="headers", action="append", default=[], metavar="'NAME: VALUE'")
parser.add_argument("--times", type=int, default=1)
parser.add_argument("--at-once", action="store_true")
args = parser.parse_args()
url = urlsplit(args.url if "://" in args.url else f"http://{args.url}")


def call(_: int) -> str:
    try:
        if url.scheme == "tcp":
            with socket.create_connection((url.hostname, url.port or 25), timeout=5) as stream:
                return stream.makefile().readline().strip() or "no connection"
        connection = HTTPConnection(url.netloc, timeout=5)
        target = url._replace(scheme="", netloc="").geturl()
        connection.request(args.method, target, headers=dict(it.split(": ", 1) for it in args.headers))
        response = connection.getresponse()
        return " ".join([str(response.status), *response.read().decode().split()])
    except ConnectionError:
        return "no connection"
    except TimeoutError:
        return "timed out"


with ThreadPoolExecutor(args.times if args.at_once else 1) as pool:
    for answer, count in sorted(Counter(pool.map(call, range(args.times))).items()):
        print(f"{count} x {answer}" if args.times > 1 else answer)
