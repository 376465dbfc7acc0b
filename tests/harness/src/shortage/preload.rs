//! The library for `LD_PRELOAD` that lets calls of one node's processes fail. `build.rs` compiles
//! it as a crate of its own.
//!
//! A process belongs to the node whose state directory its arguments name. That holds for the
//! daemon, its descriptor keepers, its supervisors, its driver and the commands.
//!
//! Excludes: system calls that bypass the C library.

mod plan;

use plan::{FIELDS, Field, Resource};
use std::ffi::{c_char, c_int, c_void};
use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{LazyLock, OnceLock};

const RTLD_NEXT: isize = -1;
const PROT_READ_WRITE: c_int = 3;
const MAP_SHARED: c_int = 1;
const F_DUPFD_CLOEXEC: c_int = 1030;
const ENOENT: c_int = 2;
const EAGAIN: c_int = 11;
const ENOMEM: c_int = 12;
const EMFILE: c_int = 24;
const ENOSPC: c_int = 28;

/// An argument that this library only passes on.
type Word = usize;

unsafe extern "C" {
    fn dlsym(library: isize, name: *const c_char) -> *mut c_void;
    fn mmap(at: Word, bytes: usize, access: c_int, flags: c_int, fd: c_int, offset: i64) -> isize;
    safe fn __errno_location() -> *mut c_int;
}

struct Member {
    node: u64,
    plan: &'static [AtomicU64; FIELDS],
}

impl Member {
    fn field(&self, field: Field) -> &AtomicU64 {
        &self.plan[field as usize]
    }
}

/// Empty in a process that belongs to no node.
static MEMBER: OnceLock<Member> = OnceLock::new();

#[used]
#[unsafe(link_section = ".init_array")]
static AT_LOAD: extern "C" fn() = at_load;

extern "C" fn at_load() {
    if let Some(member) = find_member() {
        let _ = MEMBER.set(member);
    }
}

fn find_member() -> Option<Member> {
    let arguments = std::fs::read_to_string("/proc/self/cmdline").ok()?;
    let (_, name) = arguments.split_once("/state/n")?;
    let node = name.get(..1)?.parse().ok()?;

    let path = std::env::var("LD_PRELOAD").ok()? + ".plan";
    let mut options = std::fs::File::options();
    let file = options.read(true).write(true).open(path).ok()?;
    let bytes = size_of::<[u64; FIELDS]>();
    // SAFETY: the kernel chooses the address, so the call touches no memory in use.
    let at = unsafe { mmap(0, bytes, PROT_READ_WRITE, MAP_SHARED, file.as_raw_fd(), 0) };
    assert_ne!(at, -1, "the plan cannot be mapped");
    // SAFETY: the mapping has this size and stays forever, and all bits are valid numbers.
    let plan = unsafe { &*(at as *const [AtomicU64; FIELDS]) };
    Some(Member { node, plan })
}

/// Whether a call must fail. `applies` is asked only during a shortage of this resource.
fn must_fail(resource: Resource, applies: impl FnOnce() -> bool) -> bool {
    let Some(member) = MEMBER.get() else {
        return false;
    };
    let get = |field| member.field(field).load(SeqCst);
    if get(Field::Resource) != resource as u64 || get(Field::Node) != member.node || !applies() {
        return false;
    }

    let calls = member.field(Field::Calls).fetch_add(1, SeqCst) + 1;
    let count = |failures: u64| (failures < get(Field::FailuresMax)).then_some(failures + 1);
    let failures = member.field(Field::Failures);
    calls % get(Field::Period) == 0 && failures.try_update(SeqCst, SeqCst, count).is_ok()
}

fn lacks(resource: Resource) -> bool {
    must_fail(resource, || true)
}

fn fail(errno: c_int) -> isize {
    // SAFETY: the address is that of this thread's `errno`.
    unsafe { *__errno_location() = errno };
    -1
}

fn open_error() -> c_int {
    let lies = |member: &Member| member.field(Field::Lies).load(SeqCst) == 1;
    if MEMBER.get().is_some_and(lies) {
        ENOENT
    } else {
        EMFILE
    }
}

fn path_of(fd: c_int) -> String {
    let target = std::fs::read_link(format!("/proc/thread-self/fd/{fd}"));
    target.unwrap_or_default().display().to_string()
}

fn is_disk(fd: c_int) -> bool {
    path_of(fd).ends_with("/disk.img")
}

/// The log must keep what happens, and a real machine has the files beside the socket in memory.
fn is_state(fd: c_int) -> bool {
    let path = path_of(fd);
    path.contains("/state/n") && path.contains("/data") && !path.ends_with(".log") && !is_disk(fd)
}

/// Replaces functions of the C library that share a signature. If the condition holds, a call
/// returns the value behind it.
macro_rules! replace {
    ($($name:ident),+: $arguments:tt, if $fails:expr => $failure:expr) => {
        $(replace!(@one $name $arguments, $fails, $failure);)+
    };
    (@one $name:ident ($($argument:ident: $kind:ty),*), $fails:expr, $failure:expr) => {
        #[unsafe(no_mangle)]
        #[allow(invalid_runtime_symbol_definitions)]
        extern "C" fn $name($($argument: $kind),*) -> isize {
            static ORIGINAL: LazyLock<extern "C" fn($($kind),*) -> isize> = LazyLock::new(|| {
                let name = concat!(stringify!($name), "\0");
                // SAFETY: the C library has this function. Its arguments and its result travel in
                // the same registers as those of this signature.
                unsafe { std::mem::transmute(dlsym(RTLD_NEXT, name.as_ptr().cast())) }
            });
            if $fails { $failure } else { ORIGINAL($($argument),*) }
        }
    };
}

replace!(open, open64, openat, openat64: (a: Word, b: Word, c: Word, d: Word),
    if lacks(Resource::Descriptors) => fail(open_error()));
replace!(opendir: (path: Word),
    if lacks(Resource::Descriptors) => { fail(open_error()); 0 });
replace!(socket, socketpair, accept4, pipe2: (a: Word, b: Word, c: Word, d: Word),
    if lacks(Resource::Descriptors) => fail(EMFILE));
replace!(fcntl, fcntl64: (fd: c_int, command: c_int, argument: Word),
    if must_fail(Resource::Descriptors, || command == F_DUPFD_CLOEXEC) => fail(EMFILE));

replace!(pthread_create, posix_spawnp: (a: Word, b: Word, c: Word, d: Word, e: Word, f: Word),
    if lacks(Resource::Threads) => EAGAIN as isize);
replace!(fork: (), if lacks(Resource::Threads) => fail(EAGAIN));

replace!(write, pwrite, pwrite64, fsync, fdatasync: (fd: c_int, a: Word, b: Word, c: Word),
    if must_fail(Resource::Saves, || is_state(fd)) => fail(ENOSPC));

replace!(pread, pread64, pwritev, pwritev64: (fd: c_int, a: Word, b: Word, c: Word),
    if must_fail(Resource::Memory, || is_disk(fd)) => fail(ENOMEM));
