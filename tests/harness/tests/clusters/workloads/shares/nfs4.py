"""A small client of NFS 4.1 (RFC 8881). Unlike libnfs, it keeps handles and locks, and reclaims them after a failover."""
import errno, os, socket, struct, time

NOENT, ACCESS, ROFS, STALE, DELAY, DENIED, GRACE, BADSESSION = 2, 13, 30, 70, 10008, 10010, 10013, 10052
PATIENCE_S = 90


def words(*numbers):
    return struct.pack(f">{len(numbers)}I", *numbers)


def opaque(data):
    data = data.encode() if isinstance(data, str) else data
    return words(len(data)) + data + bytes(-len(data) % 4)


class Refusal(Exception):
    """Has the status of NFS."""


class Reader:
    def __init__(self, data):
        self.data = data

    def take(self, count):
        first, self.data = self.data[:count], self.data[count:]
        return first

    def word(self):
        return int.from_bytes(self.take(4), "big")

    def opaque(self):
        length = self.word()
        return self.take(length + -length % 4)[:length]

    def opened(self):
        state = self.take(40)[:16]
        self.take(4 * self.word())
        assert self.word() == 0, "a delegation would hide the changes of other nodes"
        return state


# Each operation is its request, and a function that reads its result. The last one of a call need not read all of that.
NOTHING = lambda reader: None
PUTROOTFH = (words(24), NOTHING)
GETFH = (words(10), Reader.opaque)
SAVEFH = (words(32), NOTHING)
RECLAIM_COMPLETE = (words(58, 0), NOTHING)
putfh = lambda handle: (words(22) + opaque(handle), NOTHING)
lookup = lambda name: (words(15) + opaque(name), NOTHING)
STATE = lambda reader: reader.take(16)


class File:
    def __init__(self, handle, access, state):
        self.handle, self.access, self.state, self.is_locked = handle, access, state, False


class Client:
    def __init__(self, server, uid=2001, gid=2000, ports=range(700, 1000)):
        self.server, self.ids, self.ports = server, words(uid, gid), ports
        self.name, self.socket, self.session, self.files, self.sessions = os.urandom(8), None, None, [], 0

    def connect(self):
        self.socket = socket.socket(socket.AF_INET6 if ":" in self.server else socket.AF_INET)
        self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        for port in self.ports:
            try:
                self.socket.bind(("", port))
                break
            except OSError as error:
                assert error.errno == errno.EADDRINUSE, error
        self.socket.settimeout(1)
        self.socket.connect((self.server, 2049))
        self.socket.settimeout(4)

    def receive(self, count):
        data = b""
        while len(data) < count:
            data += (more := self.socket.recv(count - len(data)))
            if not more:
                raise ConnectionError
        return data

    def send(self, *operations):
        credentials = words(1) + opaque(words(0, 0) + self.ids + words(0))
        call = words(int.from_bytes(os.urandom(4), "big"), 0, 2, 100003, 4, 1) + credentials + words(0, 0, 0, 1, len(operations))
        call += b"".join(request for request, _ in operations)
        self.socket.sendall(words(1 << 31 | len(call)) + call)

        reply, mark = b"", 0
        while mark < 1 << 31:
            mark = Reader(self.receive(4)).word()
            reply += self.receive(mark % (1 << 31))
        reader = Reader(reply[8:])
        if reader.take(16) != bytes(16):
            raise Refusal(ACCESS)
        if status := reader.word():
            raise Refusal(status)
        reader.take(8)
        return [reader.take(8) and read(reader) for _, read in operations]

    def in_session(self, *operations):
        self.sequence += 1
        return self.send((words(53) + self.session + words(self.sequence, 0, 0, 0), lambda reader: reader.take(36)), *operations)[1:]

    def begin_session(self):
        [identity] = self.send((words(42) + self.name + opaque(self.name.hex()) + words(0, 0, 0), lambda reader: reader.take(16)))
        is_known = identity[12] >= 0x80
        channel = words(0, 1 << 20, 1 << 20, 4096, 16, 1, 0)
        [self.session] = self.send((words(43) + identity[:12] + words(0) + 2 * channel + words(1 << 30, 1, 0), STATE))
        self.id, self.sequence = identity[:8], 0
        if not is_known:
            self.sessions += 1
            for file in self.files:
                file.state = self.in_session(putfh(file.handle), self.opening(file.access, words(0, 1, 0)))[1]
                if file.is_locked:
                    self.in_session(putfh(file.handle), self.locking(file, reclaim=1))
            self.in_session(RECLAIM_COMPLETE)

    def call(self, operations):
        """Waits through a failover, as the kernel's client does. `operations` is a function, because a reclaim changes the states."""
        limit = time.monotonic() + PATIENCE_S
        while time.monotonic() < limit:
            try:
                if not self.socket:
                    self.connect()
                if not self.session:
                    self.begin_session()
                return self.in_session(*operations())
            except OSError:
                self.socket.close()
                self.socket = self.session = None
            except Refusal as refusal:
                if refusal.args[0] == BADSESSION:
                    self.session = None
                elif refusal.args[0] not in (DELAY, GRACE):
                    raise
            time.sleep(0.1)
        raise TimeoutError

    def opening(self, access, how):
        return words(18, 0, access, 0) + self.id + opaque("files") + how, Reader.opened

    def locking(self, file, reclaim):
        return words(12, 2, reclaim, 0, 0, 0xFFFFFFFF, 0xFFFFFFFF, 1, 0) + file.state + words(0) + self.id + opaque("locks"), STATE

    def find(self, path):
        return self.call(lambda: [PUTROOTFH, *map(lookup, path.split("/")), GETFH])[-1]

    def open(self, directory, name, write=False):
        """For writing, it creates the file with the mode 644."""
        how = (words(1, 0, 2, 0, 2) + opaque(words(0o644)) if write else words(0)) + words(0) + opaque(name)
        access = 3 if write else 1
        _, state, handle = self.call(lambda: [putfh(directory), self.opening(access, how), GETFH])
        self.files.append(File(handle, access, state))
        return self.files[-1]

    def close(self, file):
        # A repeated close would fail, so the next server need not know the file.
        self.files.remove(file)
        try:
            self.in_session(putfh(file.handle), (words(4, 0) + file.state, NOTHING))
        except OSError:
            self.socket.close()
            self.socket = self.session = None

    def lock(self, file):
        self.call(lambda: [putfh(file.handle), self.locking(file, reclaim=0)])
        file.is_locked = True

    def write(self, file, offset, data):
        """The server confirms that the data is durable."""
        self.call(lambda: [putfh(file.handle), (words(38, 0) + file.state[4:] + words(0, offset, 2) + opaque(data), NOTHING)])

    def commit(self, file):
        self.call(lambda: [putfh(file.handle), (words(5, 0, 0, 0), NOTHING)])

    def read(self, file):
        result = lambda reader: reader.take(4) and reader.opaque()
        return self.call(lambda: [putfh(file.handle), (words(25, 0) + file.state[4:] + words(0, 0, 65536), result)])[1]

    def rename(self, directory, old, new):
        self.call(lambda: [putfh(directory), SAVEFH, (words(29) + opaque(old) + opaque(new), NOTHING)])

    def get(self, directory, name):
        data = self.read(file := self.open(directory, name))
        self.close(file)
        return data

    def put(self, directory, name, data):
        self.write(file := self.open(directory, name, write=True), 0, data)
        self.close(file)


def refusal(action):
    try:
        action()
    except Refusal as refused:
        return refused.args[0]
