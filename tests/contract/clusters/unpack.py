#!/usr/bin/env python3
"""Unpacks a stored cluster into the working directory: `unpack.py ARCHIVE`.

The disks' logs are hundreds of megabytes of zeros. `tar` would write them, which takes longer than the test of the cluster. Here
they become holes.
"""
import lzma
import sys
import tarfile

CHUNK_BYTES = 64 << 10
ZEROS = bytes(CHUNK_BYTES)


class Archive(tarfile.TarFile):
    def makefile(self, member, path):
        self.fileobj.seek(member.offset_data)
        with open(path, "wb") as file:
            for start, length in [(0, member.size)] if member.sparse is None else member.sparse:
                for offset in range(start, start + length, CHUNK_BYTES):
                    chunk = self.fileobj.read(min(CHUNK_BYTES, start + length - offset))
                    if not ZEROS.startswith(chunk):
                        file.seek(offset)
                        file.write(chunk)
            file.truncate(member.size)


with lzma.open(sys.argv[1]) as stream, Archive(fileobj=stream, errorlevel=2) as archive:
    # Newer versions of Python would drop owners and modes.
    archive.extraction_filter = lambda member, path: member
    archive.extractall(numeric_owner=True)
