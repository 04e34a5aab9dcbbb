"""Reads the fields of the API's structs from the type information in a Go program.

No answer of the API says which fields are pointers, but reflection needs it, so kube-apiserver holds it.
The layouts are those of Go's package `internal/abi`, for 64-bit little-endian ELF files.
"""

import re
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

POINTER, STRUCT = 22, 25
HAS_PACKAGE, HAS_TAG = 1, 2


class Field(NamedTuple):
    name: str  # In JSON.
    number: int | None  # In protobuf.
    is_pointer: bool


class Program:
    def __init__(self, path: Path) -> None:
        self.data = path.read_bytes()
        table, entry_size, count, names = struct.unpack_from("<Q10xHHH", self.data, 0x28)
        headers = [struct.unpack_from("<I12xQQQ", self.data, table + index * entry_size) for index in range(count)]
        sections = {}
        for name, address, offset, size in headers:
            start = headers[names][2] + name
            sections[self.data[start : self.data.index(0, start)].rpartition(b".")[2]] = address, offset, size
        # The runtime's `moduledata` begins with the address of the function table, and says where the types begin.
        module = self.data.index(struct.pack("<Q", sections[b"gopclntab"][0]), sections[b"noptrdata"][1])
        (self.base,) = struct.unpack_from("<296xQ", self.data, module)
        address, offset, size = sections[b"typelink"]
        self.load_address = address - offset
        self.types = [self.base + link for (link,) in struct.iter_unpack("<i", self.data[offset : offset + size])]

    def structs(self) -> Iterator[tuple[str, str, int]]:
        """Yields the package, name and address of each named struct. The links list the pointers to them."""
        for pointer in self.types:
            if self.kind(pointer) == POINTER:
                (address,) = self.read("48xQ", pointer)
                flags, name, package = self.read("20xB19xi36xi", address)
                if self.kind(address) == STRUCT and flags & HAS_PACKAGE:
                    name = self.text(self.base + name + 1)[0].rpartition(".")[2]
                    yield self.text(self.base + package + 1)[0], name, address

    def fields(self, address: int) -> Iterator[Field]:
        """Yields the fields that JSON has, with those of inlined structs."""
        first, count = self.read("56xQQ", address)
        for index in range(count):
            name, type_address = self.read("QQ", first + 24 * index)
            tags = self.text(self.text(name + 1)[1])[0] if self.read("B", name)[0] & HAS_TAG else ""
            in_json, number = re.search(r'json:"([^",]*)', tags), re.search(r'protobuf:"\w+,(\d+)', tags)
            if in_json and not in_json[1] and self.kind(type_address) == STRUCT:
                # TypeMeta has no number: it travels in the envelope.
                yield from (f if number else f._replace(number=None) for f in self.fields(type_address))
            elif in_json and in_json[1] != "-":
                yield Field(in_json[1], number and int(number[1]), self.kind(type_address) == POINTER)

    def kind(self, address: int) -> int:
        return self.read("23xB", address)[0] & 31

    def text(self, address: int) -> tuple[str, int]:
        """Reads a string that follows its length, a varint of up to two bytes. Also returns its end."""
        low, high = self.read("BB", address)
        length, start = (low, address + 1) if low < 128 else (low - 128 + high * 128, address + 2)
        return self.read(f"{length}s", start)[0].decode(errors="replace"), start + length

    def read(self, layout: str, address: int) -> tuple:
        return struct.unpack_from("<" + layout, self.data, address - self.load_address)
