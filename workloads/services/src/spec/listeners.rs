//! The part of a description that concerns clients.

use super::{Mistake, Spec};
use crate::name::Name;
use core::net::{IpAddr, Ipv4Addr, SocketAddr};
use kv::PasswordHash;

const PASSWORD_BYTES_MAX: usize = 1024;

/// Reads `[HOST:]PORT`.
///
/// # Errors
/// If the text is none.
pub fn listen(text: &str) -> Result<SocketAddr, String> {
    let (host, port) = text
        .trim()
        .rsplit_once(':')
        .unwrap_or(("localhost", text.trim()));
    let ip: Option<IpAddr> = match &*host.to_lowercase() {
        "localhost" => Some(Ipv4Addr::LOCALHOST.into()),
        "*" => Some(Ipv4Addr::UNSPECIFIED.into()),
        host if host.contains(':') => host
            .strip_prefix('[')
            .and_then(|host| host.strip_suffix(']')?.parse().ok()),
        host => host.parse().ok(),
    };

    let address = ip
        .zip(port.parse().ok().filter(|port| *port > 0))
        .map(SocketAddr::from);
    address.ok_or_else(|| {
        format!(
            "{text:?} is no address to listen on; write one like 6379, 0.0.0.0:6379 or [::1]:6379"
        )
    })
}

/// Hashes the contents of a password's file.
///
/// # Errors
/// If the file holds anything but one line.
pub fn password(name: &Name, file: &[u8]) -> Result<PasswordHash, String> {
    let text = file.strip_prefix("\u{feff}".as_bytes()).unwrap_or(file);
    let line = &text[..text
        .iter()
        .rposition(|byte| !b"\r\n".contains(byte))
        .map_or(0, |last| last + 1)];
    let why = match line {
        [] => "is empty",
        [0xff, 0xfe, ..] | [0xfe, 0xff, ..] => "has UTF-16; save it as UTF-8",
        _ if file.len() > PASSWORD_BYTES_MAX || line.contains(&b'\n') => {
            "must have one line of at most 1 KiB"
        }
        _ => return Ok(PasswordHash::new(name.as_str(), line)),
    };
    Err(format!("the file of the password {why}"))
}

impl Spec {
    pub(super) fn check_listener(&self) -> Result<(), Mistake> {
        if let Some(address) = self
            .listen
            .filter(|address| !address.ip().is_loopback() && self.password.is_none())
        {
            let why = format!(
                "other machines can reach {address}, so it needs a password; name its file with \
                 --password-file"
            );
            return Err(Mistake::new("listen", why));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_default_to_loopback() {
        let all = ["6379", " LocalHost:6379", "*:1", "[::1]:2"]
            .map(|text| listen(text).unwrap().to_string());
        assert_eq!(
            all,
            ["127.0.0.1:6379", "127.0.0.1:6379", "0.0.0.0:1", "[::1]:2"]
        );
        assert!(
            ["", "0", ":1", "::1", "host:1", "70000"]
                .iter()
                .all(|text| listen(text).is_err())
        );
    }

    #[test]
    fn passwords_work_as_people_save_them() {
        let name = "a".parse().unwrap();
        assert_eq!(
            password(&name, "\u{feff}a b\r\n\r\n".as_bytes()),
            password(&name, b"a b")
        );
        assert!(
            [&b"\n"[..], b"a\nb", b"\xff\xfea\0"]
                .iter()
                .all(|file| password(&name, file).is_err())
        );
    }
}
