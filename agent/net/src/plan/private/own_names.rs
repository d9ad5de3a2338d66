//! Keeps guests from getting a loopback address for the name of their host.
//!
//! NixOS maps a host's own names to 127.0.0.2 in `/etc/hosts`, and systemd-resolved serves that file, even at its proxy
//! address. Only these names bypass it, so that guests keep the file's other entries and its routing by domain.

use std::fmt::Write as _;
use std::net::IpAddr;

/// Returns the lines for dnsmasq, given `/etc/hosts` and the upstream servers of systemd-resolved.
pub fn bypass(hosts: &str, resolv_conf: &str) -> String {
    let servers: Vec<IpAddr> = values(resolv_conf, "nameserver").filter_map(|server| server.parse().ok()).collect();
    let mut text = String::new();
    for name in values(hosts, "127.0.0.2").filter(|name| is_host_name(name) && !servers.is_empty()) {
        text.extend(servers.iter().map(|server| format!("server=/{name}/{server}\n")));
        // A host may be named like a domain, such as "lan". The names below it keep the usual servers.
        _ = writeln!(text, "server=/*.{name}/#");
    }
    text
}

/// dnsmasq does not start with an invalid name.
fn is_host_name(name: &str) -> bool {
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    name.len() <= 253 && name.split('.').all(|label| (1..64).contains(&label.len()) && label.bytes().all(is_valid))
}

/// Returns the other words of the lines that begin with `key`.
fn values<'a>(text: &'a str, key: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = text.lines().filter_map(|line| line.split('#').next()).map(str::split_whitespace);
    lines.filter_map(move |mut words| (words.next()? == key).then_some(words)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_names_of_the_host_bypass_its_resolver() {
        let hosts = "127.0.0.1 localhost\n127.0.0.2\talpha a/b a..b # beta\n10.0.0.5 nas\n";
        let resolv_conf = "# nameserver 10.0.0.9\nnameserver 10.0.0.1\nnameserver fe80::1%2\nsearch lan\n";
        assert_eq!(bypass(hosts, resolv_conf), "server=/alpha/10.0.0.1\nserver=/*.alpha/#\n");
        assert_eq!(bypass(hosts, ""), "");
    }
}
