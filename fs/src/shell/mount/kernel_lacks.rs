//! Lists for the administrator what mounts lack on older kernels. The daemon itself checks what the kernel offers, since
//! distributions backport features. Only `device_number` compares versions.

/// Versions of Linux that added something, and the effect on mounts without it.
const SINCE: [((u32, u32), &str); 3] = [
    ((6, 1), "O_TMPFILE is not supported (it is from Linux 6.1 on)"),
    ((6, 6), "files open for reading and writing are slower, since they go through the page cache (not so from Linux 6.6 on)"),
    (
        (6, 18),
        "plain 'sync' and syncfs(2) do not reach Pulsar: run 'sync -f PATH'; st_dev differs between mounts (not so from Linux 6.18 on)",
    ),
];

/// Lists the features that mounts lack on the kernel with this release string (`uname -r`).
#[must_use]
pub fn kernel_lacks(release: &str) -> Vec<&'static str> {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|n| n.parse::<u32>().ok());
    let (Some(major), Some(minor)) = (numbers.next(), numbers.next()) else { return Vec::new() };
    SINCE.iter().filter(|(since, _)| (major, minor) < *since).map(|(_, lack)| *lack).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_kernels_lack_more_features() {
        assert_eq!(kernel_lacks("6.18.44-x").len(), 0);
        assert_eq!(kernel_lacks("6.6.0").len(), 1);
        assert_eq!(kernel_lacks("6.1.0-47-cloud-amd64").len(), 2);
        assert_eq!(kernel_lacks("5.14.0-427.el9").len(), 3);
        assert_eq!(kernel_lacks("7.0").len(), 0);
        assert_eq!(kernel_lacks("strange").len(), 0);
    }
}
