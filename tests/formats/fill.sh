#!/bin/bash
# Writes files of all kinds for a stored cluster: `fill.sh DIR1 DIR2 DIR3`, the same empty directory on three nodes.
set -euo pipefail
echo small >"$1/small"
# Large, but small when compressed.
for i in $(seq 90); do seq 3000; done >"$1/large"
# Many extents: two nodes extend two files alternately.
for i in $(seq 120); do
    printf '%4096d' "$i" >>"$1/grows"
    printf '%5000d' "$i" >>"$2/grows-too"
done
truncate -s 3G "$2/sparse"
echo middle | dd of="$2/sparse" bs=1 seek=1500000000 conv=notrunc status=none
for i in $(seq 35); do seq 3000; done >"$3/punched"
fallocate -p -o 50000 -l 300000 "$3/punched"
fallocate -l 100000 "$3/reserved"
# A directory of several levels, with files that have many hard links.
mkdir "$1/directory" "$2/directory/below" "$3/directory/below/deep"
for i in $(seq 12); do
    echo "$i" >"$1/directory/$i-0"
    (cd "$1/directory" && for j in $(seq 40); do ln "$i-0" "$i-$j"; done)
done
for i in $(seq 30); do rm "$2/directory/3-$i"; done
mv "$3/directory/4-1" "$3/directory/below/deep/moved"
echo unicode >"$2/naïve – 名前 – имя"
ln -s ../somewhere "$3/link"
ln -s "$(printf '%01000d' 7)" "$3/long-link"
mkfifo "$1/fifo"
mknod "$1/device" c 1 3
echo mine >"$2/mode"
chown 12:34 "$2/mode"
chmod 6751 "$2/mode"
touch -h -d '1969-07-20 20:17:40.123456789 UTC' "$3/small" "$3/link"
setfattr -n user.color -v blue "$1/small"
setfattr -n user.long -v "$(printf '%03000d' 7)" "$1/small"
setfacl -m u:12:rw,g:34:r "$2/large"
setfacl -d -m u:12:rwx "$2/directory"
