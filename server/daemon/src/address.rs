//! Addresses as people write them: a host name or a numeric address, with or without a port.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs, UdpSocket};

/// An address before any look-up.
enum Written<'a> {
    Numeric(SocketAddr),
    Named(&'a str, u16),
}

/// Resolves an address of this machine. `port` applies if the text names none.
///
/// # Errors
/// If the text is no address, or the name has no address that other machines can reach.
pub fn resolve(text: &str, port: u16) -> Result<SocketAddr, String> {
    let (host, port) = match parse(text, port)? {
        Written::Numeric(address) => return Ok(address),
        Written::Named(host, port) => (host, port),
    };
    let found = (host, port).to_socket_addrs();
    let found = found.map_err(|e| {
        format!("cannot resolve {host} ({e}); check the name, or write the numeric address")
    })?;
    choose(host, found.map(|address| address.ip()), has_address).map(|ip| SocketAddr::new(ip, port))
}

/// Checks the form of an address, without asking a name server. `port` appears in the advice.
pub fn check(text: &str, port: u16) -> Result<(), String> {
    parse(text, port).map(drop)
}

/// The port in an address, or else `default`.
pub fn port_of(text: &str, default: u16) -> u16 {
    match parse(text, default) {
        Ok(Written::Numeric(address)) => address.port(),
        Ok(Written::Named(_, port)) => port,
        Err(_) => default,
    }
}

fn parse(text: &str, port: u16) -> Result<Written<'_>, String> {
    let bare = text
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(text);
    if let Ok(numeric) = text
        .parse()
        .or_else(|_| bare.parse().map(|ip| SocketAddr::new(ip, port)))
    {
        return Ok(Written::Numeric(numeric));
    }

    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (
            host,
            port.parse()
                .map_err(|_| format!("'{port}' is not a port; write a number up to 65535"))?,
        ),
        None => (text, port),
    };

    // The resolver would read a mistyped 10.0.1 as 10.0.0.1.
    if !host.contains(char::is_alphabetic)
        || !host
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
    {
        return Err(format!(
            "write a host name or an address, such as node1, 10.0.0.1 or 10.0.0.1:{port}"
        ));
    }

    Ok(Written::Named(host, port))
}

/// Prefers an address that this machine has, then IPv4. The resolver's order must not matter,
/// because it can change.
fn choose(
    host: &str,
    found: impl Iterator<Item = IpAddr>,
    is_own: impl Fn(IpAddr) -> bool,
) -> Result<IpAddr, String> {
    // Debian maps the machine's own name to 127.0.1.1.
    let usable = found.filter(|ip| !ip.is_loopback() || host.eq_ignore_ascii_case("localhost"));
    usable.min_by_key(|ip| (!is_own(*ip), *ip)).ok_or_else(|| {
        format!(
            "{host} has only a loopback address, which other machines cannot reach; correct \
             /etc/hosts, or write the numeric address"
        )
    })
}

/// Whether this machine has an address now.
pub fn has_address(ip: IpAddr) -> bool {
    !UdpSocket::bind((ip, 0)).is_err_and(|e| e.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_numbers_need_no_port() {
        for (text, address) in [
            ("10.0.0.1", "10.0.0.1:7"),
            ("10.0.0.1:8", "10.0.0.1:8"),
            ("fd97::1", "[fd97::1]:7"),
            ("[fd97::1]", "[fd97::1]:7"),
            ("localhost", "127.0.0.1:7"),
            ("localhost:8", "127.0.0.1:8"),
        ] {
            assert_eq!(resolve(text, 7).unwrap().to_string(), address);
        }
    }

    #[test]
    fn typing_errors_are_refused() {
        for text in [
            "",
            "7440",
            ":7440",
            "10.0.1",
            "10.0.0.256",
            "a b",
            "http://a:1",
        ] {
            assert!(resolve(text, 7).unwrap_err().contains("such as"), "{text}");
        }
        assert!(
            resolve("10.0.0.1:70000", 7)
                .unwrap_err()
                .contains("not a port")
        );
    }

    #[test]
    fn names_yield_an_own_reachable_address() {
        let found = ["127.0.1.1", "fd97::1", "10.0.0.1", "10.0.0.2"].map(|ip| ip.parse().unwrap());
        assert_eq!(
            choose("a", found.into_iter(), |ip| ip != found[2]),
            Ok(found[3])
        );
        assert!(
            choose("a", found.into_iter().take(1), |_| true)
                .unwrap_err()
                .contains("/etc/hosts")
        );
    }
}
