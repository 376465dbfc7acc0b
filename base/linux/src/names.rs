//! Where the C library looks up users, groups and hosts.

/// Restricts all look-ups to the files in `/etc` and to DNS, whatever `/etc/nsswitch.conf` says. A
/// static program calls this before its first look-up. It would otherwise load the machine's
/// modules, such as `libnss_systemd`, and crash in them.
pub fn use_builtin_sources() {
    #[cfg(target_env = "gnu")]
    for (database, sources) in [
        (c"passwd", c"files"),
        (c"group", c"files"),
        (c"initgroups", c"files"),
        (c"hosts", c"files dns"),
    ] {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            /// glibc declares this in `nss.h`.
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }
        // SAFETY: both arguments are C strings that live as long as the program.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}
