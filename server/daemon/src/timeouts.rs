//! Reports the kernel's time limits for FUSE requests. They abort a mount that merely waits for its
//! cluster, or for a lock.

use reports::status::{Problem, ProblemCode, Status};
use std::path::Path;

/// Adds the problem to the status of a node that has mounts.
pub(crate) fn report(mut status: Status) -> Status {
    if !status.mounts.is_empty() {
        status
            .problems
            .extend(find(Path::new("/proc/sys/fs/fuse"), &status.node));
    }
    status
}

fn find(sysctls: &Path, node: &str) -> Option<Problem> {
    let limit = |name: &str| {
        let seconds: u32 = std::fs::read_to_string(sysctls.join(name))
            .ok()?
            .trim()
            .parse()
            .ok()?;
        (seconds > 0).then(|| format!("fs.fuse.{name} = {seconds}"))
    };
    let limits: Vec<String> = ["default_request_timeout", "max_request_timeout"]
        .into_iter()
        .filter_map(limit)
        .collect();
    (!limits.is_empty()).then(|| {
        Problem::new(
            ProblemCode::RequestTimeout,
            format!(
                "the kernel of node {node} aborts a mount if a call waits for too many seconds: {}",
                limits.join(", ")
            ),
            "set the limits to 0 with sysctl and in /etc/sysctl.d, then unmount all mounts, and \
             mount again",
        )
        .of_node(node)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_limits_above_zero_are_reported() {
        let sysctls = tempfile::tempdir().unwrap();
        let set = |name: &str, text: &str| std::fs::write(sysctls.path().join(name), text).unwrap();
        assert_eq!(
            find(sysctls.path(), "a"),
            None,
            "older kernels have no limits"
        );

        set("default_request_timeout", "0\n");
        assert_eq!(find(sysctls.path(), "a"), None);
        set("max_request_timeout", "30\n");
        assert!(
            find(sysctls.path(), "a")
                .unwrap()
                .what
                .ends_with(": fs.fuse.max_request_timeout = 30")
        );
    }
}
