//! Loopback addresses for test servers.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU16, Ordering};

use tokio::net::TcpSocket;

/// Returns a free port on this process's own loopback address. No other test uses it, and the kernel does not assign it
/// to a client while the server is down.
pub fn free_address() -> SocketAddr {
    // Below 32768, where Linux's ephemeral port range starts.
    static NEXT: AtomicU16 = AtomicU16::new(20_000);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    loop {
        let port = NEXT.fetch_add(1, Ordering::Relaxed);
        assert!(port < 32_000, "no free loopback port is left");
        let address = SocketAddr::from((Ipv4Addr::new(127, high, middle, low), port));
        // The probe does not listen, because a child that another test is spawning could keep it open for a moment.
        let probe = TcpSocket::new_v4().expect("a socket can be created");
        if probe.set_reuseaddr(true).and_then(|()| probe.bind(address)).is_ok() {
            return address;
        }
    }
}
