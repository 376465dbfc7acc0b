#!/bin/bash
# Lists everything in a tree that later versions must preserve: `manifest.sh DIR [--skip-holes]`. Each name gets one line: kind,
# mode, owner, link count, size, time and target. The contents follow, and then the extended attributes, including access lists.
set -euo pipefail
export LC_ALL=C
cd "$1"
# Pulsar does not guarantee the size or link count of a directory.
find . -mindepth 1 \( -type d -printf '%y %m %U:%G - - %T@ %p\n' -o -printf '%y %m %U:%G %n %s %T@ %p %l\n' \) | sort -k 7
find . -type f ! -size +1G -print0 | sort -z | xargs -0 sha256sum
# Checksums of gigabytes of zeros take minutes. `cmp` prints the offset and value of each non-zero byte.
find . -type f -size +1G -print0 | sort -z | while IFS= read -r -d '' file; do
    echo "$file"
    if [ "${2:-}" != --skip-holes ]; then cmp -l "$file" /dev/zero 2>/dev/null || true; continue; fi
    python3 - "$file" <<'END'
import errno, os, sys
file, end = os.open(sys.argv[1], os.O_RDONLY), 0
while True:
    try: start = os.lseek(file, end, os.SEEK_DATA)
    except OSError as error: sys.exit(0 if error.errno == errno.ENXIO else error)
    end = os.lseek(file, start, os.SEEK_HOLE)
    for at, byte in enumerate(os.pread(file, end - start, start), start + 1):
        if byte: print(f"{at:10} {byte:3o}   0")
END
done
find . -mindepth 1 -print0 | sort -z | xargs -0 getfattr -h -d -m - -e hex |
    awk '/^# file: / { file = substr($0, 9); next } NF { print file, $0 }' | sort
