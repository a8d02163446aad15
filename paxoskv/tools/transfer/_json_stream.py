"""Reads the objects of a JSON file one at a time: those on its lines, or those in its array.

The file may not fit in memory, so ``json.load`` cannot read it. The standard parser still does the
work, but on a buffer that holds little more than one object.
"""

from __future__ import annotations

import codecs
import io
import json
import re
from collections.abc import Iterator
from typing import IO, Any, Final, NamedTuple, NoReturn

from paxoskv.limits import KIB, MIB
from paxoskv.tools.jsonvalues import exact_float, refuse_constant, unique_dict

MAX_OBJECT_LENGTH: Final = 16 * MIB
"""The most characters in one object. The largest value can take 14 times its size as JSON."""

_READ_BYTES: Final = 64 * KIB
_ENCODING_BYTES: Final = 4  # this many reveal the encoding
_LONGEST_TOKEN: Final = 16  # if the buffer ends in a token, the error is at most this far before it
_SPACE: Final = re.compile("[ \t\n\ufeff]*")  # each of several joined files may have a BOM
_UNDECODABLE: Final = re.compile("[\udc80-\udcff]")
_LONG_INTEGER: Final = 'an integer has too many digits; write it as {"$int": "0x…"}, in hexadecimal'
_TOO_LONG: Final = "no value is that large. From etcd, dump several longer prefixes into one file"


class JsonObject(NamedTuple):
    """An object of the file.

    Attributes:
        fields: the object.
        line: the number of the line on which it begins, from 1.
        in_array: whether it is an element of an array.
    """

    fields: dict[str, Any]
    line: int
    in_array: bool


class LineError(Exception):
    """Something in the file is invalid. The message names the line."""

    def __init__(self, line: int, reason: object) -> None:
        super().__init__(f"line {line}: {reason}")


def read_objects(file: IO[bytes]) -> Iterator[JsonObject]:
    """Yield the objects of a file in UTF-8, UTF-16 or UTF-32. It may be a pipe.

    Raises:
        LineError: the file is not a sequence of objects, or of arrays of objects.
        OSError: it cannot be read.
    """
    stream = _UnreadText(file)
    if stream.peek() not in {"{", "[", ""} and stream.is_binary:
        stream.refuse("JSON (decompress an export first; give a backup to `export --from`)")
    while stream.peek():
        if not stream.take("["):
            yield stream.read_object(in_array=False)
        elif not stream.take("]"):
            yield stream.read_object(in_array=True)
            while stream.take(","):
                yield stream.read_object(in_array=True)
            if not stream.take("]"):
                stream.refuse("a comma or ]")


class _UnreadText:
    """The unread text of a file. All line endings appear as LF."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._parser = json.JSONDecoder(
            object_pairs_hook=unique_dict, parse_float=exact_float, parse_constant=refuse_constant
        )
        start = file.read(max(_READ_BYTES, _ENCODING_BYTES))
        # Undecodable bytes are let through, to be reported when their line is known.
        decoder = codecs.getincrementaldecoder(json.detect_encoding(start))("surrogateescape")
        self._decoder = io.IncrementalNewlineDecoder(decoder, translate=True)
        self._text = ""
        self._at = 0  # the index in the text of the next character
        self._line = 1  # the line of that character
        self._append(start)
        self.is_binary = "\0" in self._text

    def peek(self) -> str:
        """Skip white space, and return the next character; "": the file has ended."""
        while True:
            space = _SPACE.match(self._text, self._at)
            assert space is not None, "it may be empty"
            self._advance(space.end())
            if self._at < len(self._text) or not self._read_more():
                return self._text[self._at : self._at + 1]

    def take(self, character: str) -> bool:
        """Consume a character if it is the next one, and return whether it was."""
        found = self.peek() == character
        self._at += found
        return found

    def refuse(self, expected: str) -> NoReturn:
        """Raise a ``LineError`` that says what was expected here. It quotes one character."""
        if not self.peek():
            raise LineError(self._line, f"the file ends before {expected}; is it truncated?")
        raise LineError(self._line, f"expected {expected}, but found {self.peek()!a}")

    def read_object(self, *, in_array: bool) -> JsonObject:
        """Consume the next object."""
        if self.peek() != "{":
            self.refuse('a JSON object such as {"key":"a","val":1}')
        while True:
            try:
                fields, end = self._parser.raw_decode(self._text, self._at)
                break
            except json.JSONDecodeError as error:
                self._read_rest(error, in_array=in_array)
            except ValueError as error:
                # Python's message for a long integer has advice that only a programmer can follow.
                is_long = "int_max_str_digits" in str(error)
                raise LineError(self._line, _LONG_INTEGER if is_long else error) from None
            except RecursionError:
                raise LineError(self._line, "the value is nested too deeply") from None
        if undecodable := _UNDECODABLE.search(self._text, self._at, end):
            self._advance(undecodable.start())
            raise LineError(self._line, "it is not UTF-8; save the file as UTF-8")
        item = JsonObject(fields, self._line, in_array)
        self._advance(end)
        return item

    def _read_rest(self, error: json.JSONDecodeError, *, in_array: bool) -> None:
        """Read on if the end of the buffer may have caused a parse error, or else raise it."""
        text, reason = self._text, f"it is not JSON: {error.msg.removesuffix(' at')}"
        is_open = error.msg.startswith("Unterminated string")
        if is_open or error.pos > len(text) - _LONGEST_TOKEN:
            if len(text) - self._at > MAX_OBJECT_LENGTH:
                reason = f"it has more than {MAX_OBJECT_LENGTH} characters; {_TOO_LONG}"
                raise LineError(self._line, reason)
            if self._read_more():
                return
            if is_open or error.pos == len(text):
                reason = "it is not JSON: the object does not end; is the file truncated?"
        # In JSON Lines, the parser notices an unfinished line only on the next one.
        if in_array or text.startswith("{\n", self._at):
            self._advance(error.pos)
        raise LineError(self._line, reason)

    def _advance(self, to: int) -> None:
        self._line += self._text.count("\n", self._at, to)
        self._at = to

    def _read_more(self) -> bool:
        """Extend the buffer, and drop what was consumed. Return False at the end of the file."""
        # Doubling keeps the repeated attempts to parse a long object linear in its length.
        data = self._file.read(max(_READ_BYTES, len(self._text) - self._at))
        if data:
            self._text, self._at = self._text[self._at :], 0
        length = len(self._text)
        self._append(data)
        return bool(data) or len(self._text) > length  # the decoder holds back a last CR

    def _append(self, data: bytes) -> None:
        try:
            self._text += self._decoder.decode(data, final=not data)
        except UnicodeDecodeError as error:
            before = error.object[: error.start].decode(error.encoding, "replace")
            line = self._line + (self._text[self._at :] + before).count("\n")
            raise LineError(line, f"it is not {error.encoding.upper()}: {error.reason}") from None
