# Python's `mailbox` delivers new mail, and moves old mail between two folders. It syncs each message, but no directory.
# needs: python3
with_folders() {
    python3 -u -c "
import mailbox, time
folders = [mailbox.Maildir(name) for name in ('inbox', 'archive')]
old = {b'Subject: %d\n\n' % number + b'text\n' * 1000 for number in range(20)}
$1"
}

prepare() {
    rm -rf ./*
    with_folders "
for message in old:
    folders[0].add(message)"
}

work() {
    with_folders "
while True:
    source, target = folders
    for key in source.keys():
        target.add(source.get_bytes(key))
        source.remove(key)
        source.remove(source.add(b'Subject: new\n\n'))
        print('moved')
        time.sleep(0.05)
    folders.reverse()"
}

check() {
    with_folders "
found = {folder.get_bytes(key) for folder in folders for key in folder.keys()}
assert old <= found, f'{len(old - found)} old messages are lost'"
}
