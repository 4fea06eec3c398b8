//! The rules of nftables for a table of engines. Pure.
//!
//! Linux knows the owner of a socket only for outgoing packets. So the rules drop an engine's answer (SYN-ACK) to a connection attempt
//! from anybody but its peers. They touch no other packet of a connection: established ones outlast every change, transfers lose no
//! speed, and the machine needs no connection tracking.
//!
//! A filter of answers alone can be bypassed. Unanswered attempts fill the port's SYN queue, and Linux then answers with SYN cookies,
//! which have no owner. So the first dropped answer also notes its port, and further attempts at that port are dropped as they
//! arrive.

use std::net::IpAddr;

use super::table::{FirewallTable, ProtectedEngine};

/// The options of the sets of ports that strangers have tried. A note outlasts the longest pause between Linux's repetitions of an
/// answer, 32 s, so a port stays closed for as long as an attempt is in its queue.
const TRIED_PORTS: &str = "flags dynamic, timeout; timeout 40s; size 4096;";

/// A version of IP.
struct Family {
    keyword: &'static str,
    address_type: &'static str,
    contains: fn(&IpAddr) -> bool,
}

const FAMILIES: [Family; 2] = [
    Family { keyword: "ip", address_type: "ipv4_addr", contains: IpAddr::is_ipv4 },
    Family { keyword: "ip6", address_type: "ipv6_addr", contains: IpAddr::is_ipv6 },
];

/// Returns the commands that remove a table, whether it exists or not.
pub(super) fn removal(name: &str) -> String {
    format!("add table inet {name}\ndelete table inet {name}\n")
}

/// Returns the commands that replace a table. nftables applies them all at once, so no port is open in between.
pub(super) fn rules(name: &str, table: &FirewallTable) -> String {
    let at = format!("inet {name}");
    let mut commands = vec![
        format!("add table {at}"),
        format!("add chain {at} output {{ type filter hook output priority 0; }}"),
        format!("add chain {at} input {{ type filter hook input priority 0; }}"),
    ];

    for engine in table.engines.values() {
        commands.extend(engine_rules(&at, engine));
    }

    format!("{}{}\n", removal(name), commands.join("\n"))
}

fn engine_rules(at: &str, engine: &ProtectedEngine) -> Vec<String> {
    let ProtectedEngine { uid, gid, .. } = engine;
    let answers = format!("answers_{gid}");
    let attempts = format!("attempts_{gid}");

    let mut commands = vec![
        format!("add chain {at} {answers}"),
        format!("add chain {at} {attempts}"),
        format!(
            "add rule {at} output oif != lo tcp flags & (syn | ack) == syn | ack meta skuid {uid} meta skgid {gid} jump {answers}"
        ),
    ];

    for Family { keyword: ip, address_type, contains } in FAMILIES {
        let peers: Vec<String> =
            engine.admitted().into_iter().filter(contains).map(|peer| peer.to_string()).collect();
        if !peers.is_empty() {
            let peers = peers.join(", ");
            commands.push(format!("add rule {at} {answers} {ip} daddr {{ {peers} }} return"));
            commands.push(format!("add rule {at} {attempts} {ip} saddr {{ {peers} }} return"));
        }

        let tried = format!("tried_{ip}_{gid}");
        commands.extend([
            format!("add set {at} {tried} {{ type {address_type} . inet_service; {TRIED_PORTS} }}"),
            format!("add rule {at} {answers} update @{tried} {{ {ip} saddr . tcp sport }}"),
            format!("add rule {at} input iif != lo tcp flags & (syn | ack) == syn {ip} daddr . tcp dport @{tried} jump {attempts}"),
        ]);
    }

    commands.push(format!("add rule {at} {answers} counter drop"));
    commands.push(format!("add rule {at} {attempts} counter drop"));
    commands
}
