"""Makes signing requests, and decodes issued certificates into what two authorities must agree on."""

import base64
import os
import re
from functools import cache

from harness import commands

from .control_planes import NEW_KEY
from .values import Json, merged, pick


def with_request(body: Json) -> Json:
    """Replaces a list of arguments for `openssl req` in `spec.request` by the request."""
    arguments = pick(body, "spec.request")
    return merged(body, {"spec": {"request": request(*arguments)}}) if isinstance(arguments, list) else body


@cache
def request(*arguments: str) -> str:
    key = ["-nodes"] if "-newkey" in arguments else NEW_KEY
    return base64.b64encode(commands.run("openssl", "req", "-new", *key, "-keyout", os.devnull, *arguments).encode()).decode()


def with_decoded_certificate(body: Json) -> Json:
    if not (encoded := pick(body, "status.certificate")):
        return body
    text = commands.run("openssl", "x509", "-noout", "-subject", "-ext", "subjectAltName,keyUsage,extendedKeyUsage",
                        given=base64.b64decode(encoded).decode())
    facts = re.findall(r"(?m)^(subject|X509v3 [\w ]+)(?:=|:.*\n +)(.*)", text)
    return merged(body, {"status": {"certificate": {name: sorted(re.split(r", | \+ ", value)) for name, value in facts}}})
