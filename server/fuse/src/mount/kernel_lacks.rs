//! Lists for the administrator what mounts lack on older kernels. The daemon itself checks what the
//! kernel offers, since distributions backport features. It compares versions only where the kernel
//! announces nothing.

/// Versions of Linux that added something, and the effect on mounts without it.
const SINCE: [((u32, u32), &str); 5] = [
    (
        (6, 1),
        "O_TMPFILE is not supported (it is from Linux 6.1 on)",
    ),
    (
        (6, 6),
        "files open for reading and writing take one write at a time, and with O_APPEND or \
         O_DIRECT they allow no shared mapping (ENODEV; not so from Linux 6.6 on)",
    ),
    (
        (6, 9),
        "open files do not survive a crash of pulsard (they do from Linux 6.9 on)",
    ),
    (
        (6, 16),
        "munmap(2) returns before other nodes see the stores: call msync(2); close(2) waits behind \
         a stuck write to its file (not so from Linux 6.16 on)",
    ),
    (
        (6, 18),
        "st_dev differs between mounts (not so from Linux 6.18 on)",
    ),
];

/// Lists the features that mounts lack on this machine's kernel.
pub fn kernel_lacks() -> Vec<&'static str> {
    linux::kernel_version().map(lacks).unwrap_or_default()
}

fn lacks(version: (u32, u32)) -> Vec<&'static str> {
    SINCE
        .iter()
        .filter(|(since, _)| version < *since)
        .map(|(_, lack)| *lack)
        .collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn older_kernels_lack_more_features() {
        assert_eq!(
            [(7, 0), (6, 18), (6, 16), (6, 12), (6, 6), (6, 1), (5, 14)]
                .map(|version| super::lacks(version).len()),
            [0, 0, 1, 2, 3, 4, 5]
        );
    }
}
