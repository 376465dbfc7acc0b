#!/usr/bin/env python3
"""Makes one change of each kind of names and attributes, to see which of them survive a crash.

    changes.py prepare DIR    creates DIR with a durable directory for each change
    changes.py make DIR       makes the changes, and syncs nothing
    changes.py kept DIR       fails unless all of them are there
    changes.py lost DIR       fails unless none of them is there

With --nfs at the end, it leaves out the changes that a client of NFS cannot make.
"""
import ctypes
import fcntl
import os
import struct
import sys

SIZE = 1 << 16
PUNCH_HOLE_KEEP_SIZE = 3
GET_FLAGS, SET_FLAGS, APPEND_ONLY = 0x80086601, 0x40086602, 0x20


def fallocate(mode, length):
    with open("file", "r+b") as file:
        if ctypes.CDLL(None, use_errno=True).fallocate(file.fileno(), mode, ctypes.c_long(0), ctypes.c_long(length)):
            raise OSError(ctypes.get_errno(), "fallocate")


def flags(command, value=0):
    with open("file", "rb") as file:
        return struct.unpack("l", fcntl.ioctl(file, command, struct.pack("l", value)))[0]


def first_byte():
    with open("file", "rb") as file:
        return file.read(1)


# Each change, and the test for its result. A removal would take the renames and links before it to the disks, and hide that they
# have not waited themselves. So what takes something away comes first.
CHANGES = {
    "unlink": (lambda: os.unlink("file"), lambda: not os.path.exists("file")),
    "rmdir": (lambda: os.rmdir("dir"), lambda: not os.path.exists("dir")),
    "truncate": (lambda: os.truncate("file", 0), lambda: os.stat("file").st_size == 0),
    "punch": (lambda: fallocate(PUNCH_HOLE_KEEP_SIZE, SIZE), lambda: first_byte() == b"\0"),
    "move": (lambda: os.rename("file", "dir/new"), lambda: os.path.exists("dir/new") and not os.path.exists("file")),
    "rename": (lambda: os.rename("file", "new"), lambda: os.path.exists("new") and not os.path.exists("file")),
    "link": (lambda: os.link("file", "new"), lambda: os.path.exists("new")),
    "create": (lambda: open("new", "w").close(), lambda: os.path.exists("new")),
    "mkdir": (lambda: os.mkdir("new"), lambda: os.path.exists("new")),
    "mknod": (lambda: os.mkfifo("new"), lambda: os.path.exists("new")),
    "symlink": (lambda: os.symlink("file", "new"), lambda: os.path.exists("new")),
    "reserve": (lambda: fallocate(0, 2 * SIZE), lambda: os.stat("file").st_size == 2 * SIZE),
    "chmod": (lambda: os.chmod("file", 0o700), lambda: os.stat("file").st_mode & 0o777 == 0o700),
    "chown": (lambda: os.chown("file", 7, 7), lambda: os.stat("file").st_uid == 7),
    "utime": (lambda: os.utime("file", (7, 7)), lambda: os.stat("file").st_mtime == 7),
}
LOCAL_CHANGES = {
    "setxattr": (lambda: os.setxattr("file", "user.new", b"1"), lambda: "user.new" in os.listxattr("file")),
    "removexattr": (lambda: os.removexattr("file", "user.old"), lambda: "user.old" not in os.listxattr("file")),
    "chattr": (lambda: flags(SET_FLAGS, APPEND_ONLY), lambda: flags(GET_FLAGS) & APPEND_ONLY != 0),
}


def prepare():
    os.mkdir("dir")
    with open("file", "wb") as file:
        file.write(b"x" * SIZE)
    os.setxattr("file", "user.old", b"1")
    for path in "file", "dir", ".":
        descriptor = os.open(path, os.O_RDONLY)
        os.fsync(descriptor)
        os.close(descriptor)


def main(step, top, *options):
    top = os.path.abspath(top)
    changes = CHANGES if options == ("--nfs",) else CHANGES | LOCAL_CHANGES
    wrong = []
    for name, (make, is_there) in changes.items():
        if step == "prepare":
            os.makedirs(f"{top}/{name}")
        os.chdir(f"{top}/{name}")
        if step == "prepare":
            prepare()
        elif step == "make":
            make()
        elif is_there() != {"kept": True, "lost": False}[step]:
            wrong.append(name)
    if wrong:
        sys.exit(f"these changes are not {step}: {', '.join(wrong)}")


main(*sys.argv[1:])
