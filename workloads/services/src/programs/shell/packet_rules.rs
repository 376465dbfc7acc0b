//! The two rules of iptables that pass the packets of a service's addresses to the queues of its
//! shim.
//!
//! The supervisor sets the rules before it adds the addresses, and removes them afterwards. Without
//! a shim, the kernel drops the packets. So no client gets a reset while its connection is between
//! two programs.

use super::errors::{failed, printed_by};
use super::launch::PATH;
use crate::name::Name;
use serde::{Deserialize, Serialize};
use std::io;
use std::net::IpAddr;
use std::process::{Command, Stdio};

/// The rules of one service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Rules {
    pub addresses: Vec<IpAddr>,
    /// The queue of the output. The input has the next one.
    pub queue: u16,
}

fn run(program: &str, words: &str) -> io::Result<()> {
    let mut command = Command::new(program);
    let output = command
        .args(words.split(' '))
        .env("PATH", PATH)
        .stdin(Stdio::null())
        .output();
    printed_by(
        program,
        output.map_err(failed(format!("--hold needs the program {program}")))?,
    )
    .map(drop)
}

impl Rules {
    pub(crate) fn new(service: &Name, addresses: Vec<IpAddr>) -> Rules {
        let [low, high, ..] = *blake3::hash(service.as_str().as_bytes()).as_bytes();
        Rules {
            addresses,
            queue: u16::from_le_bytes([low, high]).max(1024) & !1,
        }
    }

    /// Each rule with its program. The table `mangle` leaves the machine's filters in force.
    /// Neighbours need ICMPv6 at once.
    fn each(&self, verb: char) -> impl Iterator<Item = (&'static str, String)> {
        self.addresses.iter().flat_map(move |ip| {
            let (program, icmp) = if ip.is_ipv4() {
                ("iptables", "icmp")
            } else {
                ("ip6tables", "icmpv6")
            };
            [("OUTPUT -s", self.queue), ("INPUT -d", self.queue + 1)].map(|(side, queue)| {
                (
                    program,
                    format!(
                        "-w 5 -t mangle -{verb} {side} {ip} ! -p {icmp} -j NFQUEUE --queue-num \
                         {queue}"
                    ),
                )
            })
        })
    }

    pub(crate) fn add(&self) -> io::Result<()> {
        self.remove();
        for (program, words) in self.each('I') {
            run(program, &words)?;
        }

        // The closing sockets of an earlier program would end the connections that the next one
        // restores.
        for ip in &self.addresses {
            let _ = run("ss", &format!("--kill --tcp src [{ip}]"));
        }
        Ok(())
    }

    pub(crate) fn remove(&self) {
        for (program, words) in self.each('D') {
            while run(program, &words).is_ok() {}
        }
    }
}
