"""Finds the certificates in a PEM file, as OpenSSL does.

OpenSSL decides who may connect, but :mod:`ssl` cannot list all that it has loaded. If this module
saw a CA that OpenSSL skips, such as one that is commented out, that CA would keep its connections.

A certificate whose lines are indented, or begin with ``#``, thus counts as removed.
"""

from __future__ import annotations

import re
from base64 import b64decode
from codecs import BOM_UTF8
from pathlib import Path
from typing import Final, NamedTuple

from ._x509 import read_validity

_BEGIN: Final = re.compile(rb"-----BEGIN ((?:X509 |TRUSTED )?CERTIFICATE)-----")
_USUAL_BEGIN: Final = b"-----BEGIN CERTIFICATE-----"
_INVISIBLE: Final = bytes([*range(0x21), *range(0x80, 0x100)])  # ignored at the end of a line


class Pem(NamedTuple):
    """The contents of a PEM file.

    Attributes:
        certificates: each as DER, which OpenSSL's trust settings may follow.
        skipped: the numbers of the lines where other text than a ``#`` hides a certificate.
        is_blank: whether the file has nothing but comments.
    """

    certificates: list[bytes]
    skipped: list[int]
    is_blank: bool


def parse_pem(text: bytes, file: Path) -> Pem:
    """Parse the text of a file.

    Raises:
        ValueError: a certificate is damaged or incomplete. The message names its file and line.
    """
    lines = [line.rstrip(_INVISIBLE) for line in text.split(b"\n")]
    # OpenSSL notices a file that ends within a certificate, unless it ends within the first line.
    if lines[-1] and _USUAL_BEGIN.startswith(lines[-1]):
        raise ValueError(f"{file} ends in the middle of a certificate")
    certificates, skipped, is_blank = [], [], True
    for index, whole in enumerate(lines):
        may_have_bom = index == 0 or lines[index - 1].startswith(b"-----END ")
        line = whole.removeprefix(BOM_UTF8) if may_have_bom else whole
        uncommented = line.partition(b"#")[0]
        is_blank = is_blank and not uncommented.strip()
        if begin := _BEGIN.fullmatch(line):
            try:
                end = lines.index(b"-----END %b-----" % begin[1], index)
                certificates.append(_decode(lines[index + 1 : end]))
            except ValueError:
                raise ValueError(
                    f"the certificate at line {index + 1} of {file} is damaged or incomplete; "
                    "copy it again, with BEGIN and END on lines of their own"
                ) from None
        elif _BEGIN.search(uncommented):
            skipped.append(index + 1)
    return Pem(certificates, skipped, is_blank)


def _decode(lines: list[bytes]) -> bytes:
    der = b64decode(b"".join(word for line in lines for word in line.split()), validate=True)
    read_validity(der)  # raises if it is no certificate
    return der
