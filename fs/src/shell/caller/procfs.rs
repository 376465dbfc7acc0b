//! Reads the text files of a thread in `/proc`.

/// `None` if the thread cannot be seen. A program's name need not be UTF-8: the kernel even cuts it inside a character.
pub(crate) fn read(thread: u32, file: &str) -> Option<String> {
    std::fs::read(format!("/proc/{thread}/{file}")).ok().map(|bytes| String::from_utf8_lossy(&bytes).into_owned())
}

/// The user whose rights a thread has to files.
pub(crate) fn user(thread: u32) -> Option<u32> {
    read(thread, "status")?.lines().find_map(|line| line.strip_prefix("Uid:"))?.split_whitespace().nth(3)?.parse().ok()
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_name_may_end_inside_a_character() {
        let named = std::thread::spawn(|| {
            nix::sys::prctl::set_name(c"\xd1\x80\xd0").unwrap();
            super::user(nix::unistd::gettid().as_raw() as u32)
        });
        assert_eq!(named.join().unwrap(), Some(nix::unistd::geteuid().as_raw()));
    }
}
