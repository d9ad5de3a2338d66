//! Finds out whether a guest that fails the default check can still serve its clients.

use std::time::Duration;

use blixard_model::unit::GuestAccess;
use futures_util::future::join_all;

use super::CheckError;
use crate::guest::exec::{self, ExecConnection};

/// Succeeds once the guest has booted. The default check has one exit status for a guest that boots and for a unit that
/// starts later.
const HAS_BOOTED: &str = "systemctl is-active --quiet default.target";
/// Maximum number of ports that are tried.
const MAX_PORTS: usize = 16;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns whether a guest whose default check has failed with `error` has booted, and accepts a connection on one of
/// the `ports` of its service. Without ports, the guest must at least have run the check.
///
/// `is_past_start` is whether earlier results show that this run of the guest is no longer in its first start.
pub async fn still_serves(
    access: &GuestAccess,
    error: &CheckError,
    is_past_start: bool,
    ports: &[u16],
    timeout: Duration,
) -> bool {
    let has_booted = match error {
        CheckError::Broken(_) => true,
        CheckError::Starting(_) => {
            is_past_start && exec::run(access, HAS_BOOTED, timeout, ExecConnection::Shared).await.is_ok()
        }
        _ => is_past_start && !ports.is_empty(),
    };
    if !has_booted {
        return false;
    }

    let attempts = ports.iter().take(MAX_PORTS).map(|port| exec::connect(&access.addresses, *port, CONNECT_TIMEOUT));
    ports.is_empty() || join_all(attempts).await.iter().any(Result::is_ok)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;
    use crate::guest::exec::ExecError;

    #[tokio::test]
    async fn a_guest_serves_if_it_has_booted_and_one_of_its_ports_answers() {
        let [open, closed] = [(); 2].map(|()| TcpSocket::new_v4().unwrap());
        for socket in [&open, &closed] {
            socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        }
        let open_port = open.local_addr().unwrap().port();
        let closed_port = closed.local_addr().unwrap().port();
        let _listener = open.listen(16).unwrap();
        let access = GuestAccess { addresses: vec!["127.0.0.1:0".parse().unwrap()], ..GuestAccess::default() };

        let broken = CheckError::Broken("exporter.service failed".to_owned());
        let booting = CheckError::Starting("the guest is booting".to_owned());
        let no_login = CheckError::NotRun("exec:blixard-ready".parse().unwrap(), ExecError::NoKey);
        for (error, is_past_start, ports, expected) in [
            (&broken, false, &[closed_port, open_port][..], true),
            (&broken, true, &[closed_port], false),
            (&broken, false, &[], true),
            (&booting, false, &[open_port], false),
            (&no_login, false, &[open_port], false),
            (&no_login, true, &[open_port], true),
            (&no_login, true, &[], false),
        ] {
            let serves = still_serves(&access, error, is_past_start, ports, CONNECT_TIMEOUT).await;
            assert_eq!(serves, expected, "{error}, {is_past_start}, {ports:?}");
        }
    }
}
