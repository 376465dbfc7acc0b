//! Lists for the administrator what mounts lack on older kernels. The daemon itself checks what the
//! kernel offers, since distributions backport features. Only `device_number` compares versions.

/// Versions of Linux that added something, and the effect on mounts without it.
const SINCE: [((u32, u32), &str); 3] = [
    (
        (6, 1),
        "O_TMPFILE is not supported (it is from Linux 6.1 on)",
    ),
    (
        (6, 6),
        "files open for reading and writing are slower, since they go through the page cache (not \
         so from Linux 6.6 on)",
    ),
    (
        (6, 18),
        "plain 'sync' and syncfs(2) do not reach Pulsar: run 'sync -f PATH'; st_dev differs \
         between mounts (not so from Linux 6.18 on)",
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
            [(7, 0), (6, 18), (6, 6), (6, 1), (5, 14)].map(|version| super::lacks(version).len()),
            [0, 0, 1, 2, 3]
        );
    }
}
