//! Readiness and liveness checks for guests.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{InvalidValue, excerpt, text_newtype};

/// Maximum length of a command, in characters.
const MAX_COMMAND: usize = 1000;

/// A health check: `tcp://10.0.0.21:5432`, `http://10.0.0.21/health`, or `exec:pg_isready`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HealthCheck {
    /// The guest's address. If `None`, the host discovers it.
    pub ip: Option<IpAddr>,
    pub method: CheckMethod,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum CheckMethod {
    /// Passes if this TCP port accepts connections.
    Tcp(u16),
    /// Passes if an HTTP GET of this path on this port succeeds.
    Http(u16, String),
    /// Passes if this shell command exits with status 0 in the guest.
    Exec(String),
}

impl HealthCheck {
    /// Returns whether this is the default check of the guest module, which examines all of the guest's units.
    pub fn is_default(&self) -> bool {
        matches!(&self.method, CheckMethod::Exec(command) if command == "blixard-ready")
    }

    /// Returns the check for a replica: the IP address is offset by the replica's index.
    #[must_use]
    pub fn for_replica(&self, replica: u16) -> Self {
        let ip = self.ip.map(|ip| match ip {
            IpAddr::V4(ip) => IpAddr::V4((u32::from(ip).wrapping_add(replica.into())).into()),
            IpAddr::V6(ip) => IpAddr::V6((u128::from(ip).wrapping_add(replica.into())).into()),
        });
        Self { ip, method: self.method.clone() }
    }
}

/// Parses an `exec:`, `tcp://` or `http://` check.
fn parse_check(text: &str) -> Option<HealthCheck> {
    if let Some(command) = text.strip_prefix("exec:").map(str::trim) {
        let is_valid = (1..=MAX_COMMAND).contains(&command.chars().count()) && !command.contains(char::is_control);
        return is_valid.then(|| HealthCheck { ip: None, method: CheckMethod::Exec(command.to_owned()) });
    }

    if let Some(at) = text.strip_prefix("tcp://") {
        let (ip, port) = parse_at(at, None)?;
        return Some(HealthCheck { ip, method: CheckMethod::Tcp(port) });
    }

    let rest = text.strip_prefix("http://")?;
    let (at, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    // The path becomes part of an HTTP request line, which allows no spaces, control characters or fragment.
    if !path.bytes().all(|byte| byte.is_ascii_graphic()) || path.contains('#') {
        return None;
    }
    let path = if path.is_empty() { "/" } else { path };
    let (ip, port) = parse_at(at, Some(80))?;
    Some(HealthCheck { ip, method: CheckMethod::Http(port, path.to_owned()) })
}

/// Parses an address and a port, either of which may be missing. `port` is the default port.
fn parse_at(at: &str, port: Option<u16>) -> Option<(Option<IpAddr>, u16)> {
    let with_port = || Some((None, at.strip_prefix(':')?.parse().ok()?));
    let alone = || {
        let ip = at.strip_circumfix('[', ']').unwrap_or(at);
        Some((Some(ip.parse().ok()?), port?))
    };
    let socket = at.parse::<SocketAddr>().ok().map(|at| (Some(at.ip()), at.port()));
    let parsed = socket.or_else(with_port).or_else(alone);
    parsed.filter(|(ip, port)| *port != 0 && !ip.is_some_and(|ip| ip.is_unspecified()))
}

impl FromStr for HealthCheck {
    type Err = InvalidValue;
    fn from_str(text: &str) -> Result<Self, InvalidValue> {
        parse_check(text).ok_or_else(|| InvalidValue::Check { text: excerpt(text) })
    }
}

impl fmt::Display for HealthCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = |port: u16| self.ip.map_or_else(|| format!(":{port}"), |ip| SocketAddr::new(ip, port).to_string());
        match &self.method {
            CheckMethod::Tcp(port) => write!(f, "tcp://{}", at(*port)),
            CheckMethod::Http(port, path) => write!(f, "http://{}{path}", at(*port)),
            CheckMethod::Exec(command) => write!(f, "exec:{command}"),
        }
    }
}

text_newtype!(HealthCheck);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_an_address_and_maybe_a_path() {
        for (text, shown) in [
            ("tcp://10.0.0.21:5432", "tcp://10.0.0.21:5432"),
            ("tcp://[fd00::1]:22", "tcp://[fd00::1]:22"),
            ("http://10.0.0.21", "http://10.0.0.21:80/"),
            ("http://[fd00::1]/health?now", "http://[fd00::1]:80/health?now"),
            ("http://10.0.0.21:8080/a/b", "http://10.0.0.21:8080/a/b"),
            ("tcp://:22", "tcp://:22"),
            ("http://:8080/a", "http://:8080/a"),
            ("exec:pg_isready -q && test -e '/run/a b'", "exec:pg_isready -q && test -e '/run/a b'"),
            ("exec: true ", "exec:true"),
        ] {
            let check: HealthCheck = text.parse().unwrap();
            assert_eq!(check.to_string(), shown);
            assert_eq!(shown.parse(), Ok(check));
        }
        for text in [
            "",
            "10.0.0.21:80",
            "tcp://10.0.0.21",
            "tcp://10.0.0.21:0",
            "tcp://0.0.0.0:80",
            "tcp://web:80",
            "tcp://10.0.0.21:80/path",
            "https://10.0.0.21/",
            "http://web/",
            "http:///health",
            "tcp://:0",
            "exec:",
            "exec: ",
            "exec:true\nfalse",
            "http://10.0.0.21/a b",
            "http://10.0.0.21/a\r\nb",
            "http://10.0.0.21/ä",
        ] {
            assert!(text.parse::<HealthCheck>().is_err(), "{text}");
        }
    }

    #[test]
    fn each_replica_has_the_next_address() {
        let of = |text: &str, replica| text.parse::<HealthCheck>().unwrap().for_replica(replica).to_string();
        assert_eq!(of("tcp://10.0.0.254:22", 3), "tcp://10.0.1.1:22");
        assert_eq!(of("http://[fd00::ffff]/", 1), "http://[fd00::1:0]:80/");
        assert_eq!(of("tcp://:22", 3), "tcp://:22");
    }
}
