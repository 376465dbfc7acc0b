//! `pulsar address`, and the address that a new node chooses.

use crate::common::*;
use crate::workloads::services::{codes, inside, on, with_network};
use harness::cluster::{Options, RealCluster, sh};
use std::fs;
use std::io::Write;
use std::net::TcpListener;

/// Replaces the IPv4 addresses of a node's machine.
fn renumber(cluster: &RealCluster, node: usize, ip: &str) {
    let line = format!("ip -4 address flush dev eth0; ip address add {ip}/24 dev eth0");
    inside(cluster, node, &line);
}

/// Waits until the cluster is whole, with its nodes at these addresses.
#[track_caller]
fn wait_at(cluster: &RealCluster, ips: [&str; 3]) {
    for (node, ip) in (1..).zip(ips) {
        soon("the cluster records the new address", || {
            address(cluster, 1, &format!("n{node}")).starts_with(&format!("{ip}:"))
        });
    }
    cluster.wait_healthy();
}

#[test]
#[ignore = "needs root"]
fn a_cluster_survives_a_new_subnet() {
    let cluster = with_network();
    write_synced(&cluster.mount(1).join("file"), b"kept");
    on(&cluster, 1, "sync");

    // The third daemon loses its address while it runs.
    cluster.kill(&[1, 2]);
    let new = ["10.78.0.1", "10.78.0.2", "10.78.0.3"];
    for (node, ip) in (1..).zip(new) {
        renumber(&cluster, node, ip);
        assert_eq!(codes(&cluster, node)[0], "address_gone");
        assert!(!on(&cluster, node, "status").contains("pulsar recover"));
    }

    let line = "address n1=10.78.0.1 n2=10.78.0.2 n3=10.78.0.3";
    assert!(on(&cluster, 1, line).contains("still waits"));
    let status = on(&cluster, 1, "status");
    for part in ["for n2 at 10.77.0.2:", "and 10.78.0.2:"] {
        assert!(status.contains(part), "{status}");
    }

    // The first node forgets the new addresses, and learns them from its callers.
    cluster.kill(&[1]);
    on(&cluster, 1, "address 10.78.0.1");
    on(&cluster, 2, line);
    on(&cluster, 3, line);
    wait_at(&cluster, new);
    for mount in cluster.mounts() {
        soon("the mount is back", || {
            fs::read(mount.join("file")).is_ok_and(|bytes| bytes == b"kept")
        });
    }
}

#[test]
#[ignore = "needs root"]
fn a_taken_port_costs_no_daemon() {
    let cluster = RealCluster::up(&Options {
        nodes: 1,
        ..Options::default()
    });
    let neighbour = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = neighbour.local_addr().expect("its address").to_string();
    refused(&cluster, 1, &["address", &taken], "nothing was changed");
    write_synced(&cluster.mount(1).join("file"), b"served");
}

#[test]
#[ignore = "long: a further case"]
fn nodes_swap_their_addresses() {
    let cluster = with_network();
    for new in [
        ["10.77.0.2", "10.77.0.1", "10.77.0.3"],
        ["10.77.0.1", "10.77.0.3", "10.77.0.2"],
    ] {
        cluster.kill(&[1, 2, 3]);
        for (node, ip) in (1..).zip(new) {
            renumber(&cluster, node, ip);
        }
        let line = format!("address n1={} n2={} n3={}", new[0], new[1], new[2]);
        for node in 1..=3 {
            on(&cluster, node, &line);
        }
        wait_at(&cluster, new);
    }
}

#[test]
#[ignore = "needs root"]
fn open_files_survive_a_planned_move() {
    let cluster = with_network();
    let settings = fs::read(cluster.config(1)).expect("the settings");
    for (words, why) in [
        ("10.78.0.1", "does not have the address"),
        ("0.0.0.0", "the other nodes reach"),
        ("127.0.0.1", "cannot reach"),
        ("n2=10.78.0", "write a host name"),
        ("n9=10.78.0.9", "knows no node"),
        ("n2=fd00::2", "IPv4 on all nodes"),
        ("10.77.0.1 10.77.0.2", "two addresses"),
        ("n2=10.78.0.2:7 n3=10.78.0.2:7", "would both be"),
    ] {
        let args = Vec::from_iter(["address"].into_iter().chain(words.split(' ')));
        let output = cluster.pulsar(1, &args).expect("it runs");
        let said = &output.errors;
        assert!(output.code == 1 && said.contains(why), "{said}");
    }
    assert_eq!(fs::read(cluster.config(1)).expect("the settings"), settings);

    let mut open = fs::File::create(cluster.mount(1).join("open")).expect("a file");
    let load = Load::start(cluster.mount(2).join("load"));
    let new = ["10.78.0.1", "10.78.0.2", "10.78.0.3"];
    for (node, ip) in (1..).zip(new) {
        inside(&cluster, node, &format!("ip address add {ip}/24 dev eth0"));
    }
    for (node, ip) in (1..).zip(new) {
        on(&cluster, node, &format!("address {ip}"));
    }
    for node in 1..=3 {
        let line = format!("ip address del 10.77.0.{node}/24 dev eth0");
        inside(&cluster, node, &line);
    }

    wait_at(&cluster, new);
    open.write_all(b"still open").expect("a write");
    open.sync_all().expect("it is durable");
    check(cluster.mount(3).join("load"), load.stop());
}

#[test]
#[ignore = "needs root"]
fn init_finds_a_lasting_ipv6_address() {
    if !fs::exists("/proc/net/if_inet6").expect("procfs") {
        return harness::skip("this kernel has no IPv6");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let script = format!(
        "ip link add eth0 type veth peer name eth1
         echo 2 >/proc/sys/net/ipv6/conf/eth0/use_tempaddr
         ip link set eth0 up; ip link set eth1 up
         ip address add fd00::7/64 dev eth0 nodad mngtmpaddr
         ip route add default via fd00::1
         '{}' --config pulsar.toml init --name a --state-dir state --control control",
        harness::cluster::pulsar().display()
    );
    fs::write(dir.path().join("script"), script).expect("a file");
    let said = sh(dir.path(), "unshare --net sh -eu script");
    assert!(said.contains("a at [fd00::7]:7440"), "{said}");
}
