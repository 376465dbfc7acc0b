"""hidden_hole.py COMMAND DISK...: helps long_packages.sh to give a copy a hole that no status shows.

write    prints a file in which each block names its place
damage   zeroes a sector with tags of that file on each disk that has it. The daemons must be stopped
lacking  prints the number of its blocks that are missing, summed over the disks
"""

import os
import struct
import sys

BLOCK_BYTES = 4096
FILE_BLOCKS = 1024
TAGS_PER_BLOCK = 64
MARK = b"holed:"
# The places in a disk's label (mirror/src/format.rs).
TAGS_START_AT = 96
DATA_START_AT = 112
# The copies lose different sectors, so that each block survives, and either source leaves a hole.
DAMAGED_BLOCKS = [200, 600]


def contents(block):
    return (MARK + struct.pack("<H", block)) * (BLOCK_BYTES // 8)


def label_field(disk, at):
    return struct.unpack("<Q", os.pread(disk, 8, at))[0]


def places(disk):
    """For each block of the file that the data area has, the number of its sector there."""
    found = {}
    start = label_field(disk, DATA_START_AT) * BLOCK_BYTES
    at = start
    while True:
        try:
            at = os.lseek(disk, at, os.SEEK_DATA)
        except OSError:
            return found
        end = os.lseek(disk, at, os.SEEK_HOLE)
        for at in range(at, end, BLOCK_BYTES):
            data = os.pread(disk, BLOCK_BYTES, at)
            (block,) = struct.unpack_from("<H", data, len(MARK))
            if data == contents(block):
                found[block] = (at - start) // BLOCK_BYTES
        at = end


def damage(disks):
    counts = [len(places(disk)) for disk in disks]
    holders = [disk for disk, count in zip(disks, counts) if count == FILE_BLOCKS]
    assert len(holders) == len(DAMAGED_BLOCKS), f"the disks have {counts} blocks of the file"
    for disk, block in zip(holders, DAMAGED_BLOCKS):
        sector = label_field(disk, TAGS_START_AT) + places(disk)[block] // TAGS_PER_BLOCK
        os.pwrite(disk, bytes(BLOCK_BYTES), sector * BLOCK_BYTES)
        os.fsync(disk)


command, *paths = sys.argv[1:]
disks = [os.open(path, os.O_RDWR) for path in paths]
if command == "write":
    sys.stdout.buffer.write(b"".join(map(contents, range(FILE_BLOCKS))))
elif command == "damage":
    damage(disks)
elif command == "lacking":
    print(sum(FILE_BLOCKS - len(places(disk)) for disk in disks))
else:
    sys.exit(__doc__)
