//! Tests from this host whether replicas accept TCP connections, so that no client has to find out.
//!
//! A probe resets its connection instead of completing the handshake, so the guest's program does not see it.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use blixard_host::net::exchange::POLL_INTERVAL;
use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use socket2::SockRef;
use tokio::net::TcpSocket;

use super::background::BackgroundStep;
use super::steps::Steps;

/// The kernel repeats a lost SYN after one second.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2500);
/// The pause before the round that confirms a failure.
const CONFIRMATION_INTERVAL: Duration = Duration::from_millis(500);
/// Each takes a file descriptor.
const MAX_OPEN_PROBES: usize = 256;

#[derive(Default)]
pub struct Probes {
    failed: BTreeSet<SocketAddrV4>,
    /// Those that have failed in the round before too.
    confirmed: BTreeSet<SocketAddrV4>,
}

impl Probes {
    /// Continues from the last output of an earlier process.
    pub fn resume(confirmed: BTreeSet<SocketAddrV4>) -> Self {
        Self { failed: confirmed.clone(), confirmed }
    }
}

impl BackgroundStep for Probes {
    const NAME: &str = "probes";
    type Input = BTreeSet<SocketAddrV4>;
    type Output = BTreeSet<SocketAddrV4>;

    fn run(&mut self, targets: &Self::Input, steps: &mut Steps) -> Self::Output {
        let failed = steps.record("probe the replicas of services", failing(targets)).unwrap_or_default();
        self.confirmed = &self.failed & &failed;
        self.failed = failed;
        self.confirmed.clone()
    }

    fn initial_output(&self) -> Self::Output {
        self.confirmed.clone()
    }

    fn interval(&self) -> Duration {
        if self.failed == self.confirmed { POLL_INTERVAL } else { CONFIRMATION_INTERVAL }
    }
}

fn failing(targets: &BTreeSet<SocketAddrV4>) -> io::Result<BTreeSet<SocketAddrV4>> {
    let probes =
        targets.iter().map(|&target| async move { io::Result::Ok((!accepts(target).await?).then_some(target)) });
    let round = stream::iter(probes).buffer_unordered(MAX_OPEN_PROBES).try_collect::<Vec<_>>();
    let failures = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(round)?;
    Ok(failures.into_iter().flatten().collect())
}

async fn accepts(target: SocketAddrV4) -> io::Result<bool> {
    let socket = TcpSocket::new_v4()?;
    // The last ACK of the handshake is delayed, and closing sends a reset in its place.
    SockRef::from(&socket).set_tcp_quickack(false)?;
    SockRef::from(&socket).set_linger(Some(Duration::ZERO))?;
    Ok(matches!(tokio::time::timeout(PROBE_TIMEOUT, socket.connect(target.into())).await, Ok(Ok(_))))
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use socket2::{Domain, Socket, Type};

    use super::*;

    /// Returns a socket that refuses connections until it listens.
    fn server() -> (Socket, BTreeSet<SocketAddrV4>) {
        let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).unwrap();
        socket.bind(&SocketAddrV4::new(Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let address = socket.local_addr().unwrap().as_socket_ipv4().unwrap();
        (socket, [address].into())
    }

    #[test]
    fn a_replica_is_silent_from_its_second_failure_until_its_first_success() {
        let (socket, targets) = server();
        let mut probes = Probes::default();
        let mut round = || (probes.run(&targets, &mut Steps::default()).len(), probes.interval());
        assert_eq!([round(), round()], [(0, CONFIRMATION_INTERVAL), (1, POLL_INTERVAL)]);
        socket.listen(1).unwrap();
        assert_eq!(round(), (0, POLL_INTERVAL));
    }

    #[test]
    fn probes_do_not_reach_the_server() {
        let (socket, targets) = server();
        socket.listen(100).unwrap();
        for _ in 0..20 {
            assert_eq!(failing(&targets).unwrap(), BTreeSet::new());
        }
        // The kernel completes the handshake of a thread that stalls for 200 ms.
        let accepted = std::iter::from_fn(|| socket.accept().ok()).count();
        assert!(accepted < 10, "{accepted}");
    }
}
