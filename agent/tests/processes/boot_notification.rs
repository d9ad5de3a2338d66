//! Forwarding a runner's readiness notification to systemd.

use std::os::fd::OwnedFd;
use std::os::unix::net::UnixDatagram;
use std::process::Command;
use std::time::Duration;

#[test]
fn the_forwarder_sends_only_readiness_and_keeps_running() {
    let dir = tempfile::tempdir().unwrap();
    let systemd = UnixDatagram::bind(dir.path().join("systemd")).unwrap();
    systemd.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
    let (runner, forwarder_input) = UnixDatagram::pair().unwrap();
    let mut forwarder = Command::new(env!("CARGO_BIN_EXE_blixard"))
        .args(["gate", "relay"])
        .env("NOTIFY_SOCKET", dir.path().join("systemd"))
        .stdin(OwnedFd::from(forwarder_input))
        .spawn()
        .unwrap();
    runner.send(b"STATUS=boots\nMAINPID=1").unwrap();
    runner.send(b"STATUS=up\nREADY=1\nSTOPPING=1").unwrap();
    let mut notification = [0; 100];
    let length = systemd.recv(&mut notification).unwrap();
    // The forwarder clears its own status text.
    let notification = String::from_utf8_lossy(&notification[..length]);
    assert_eq!(notification.trim_end(), "STATUS=\nREADY=1", "other notifications from the guest are dropped");
    assert!(forwarder.try_wait().unwrap().is_none(), "it must keep running until systemd has identified the sender");
    forwarder.kill().unwrap();
    forwarder.wait().unwrap();
}
