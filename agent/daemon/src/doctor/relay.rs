//! The check of the relay, which copies volumes between hosts.

use blixard_proto::api as proto;
use blixard_sys::ErrorText;

use super::{CheckVerdict, ClusterFacts, Host, fault, or_ok, warning};

pub fn relay(host: &Host, _: &ClusterFacts) -> Vec<CheckVerdict> {
    let Some(proto::HostRelay { has_socket, has_copies, unreached, failing }) = &host.facts.relay else {
        return Vec::new();
    };
    let socket = (!has_socket).then(|| {
        let judge = if *has_copies { fault } else { warning };
        judge(
            "the relay's socket does not exist, so the host cannot copy volumes",
            "run `systemctl restart blixard-relay.socket` on the host",
        )
    });
    let unreached = unreached.iter().map(|proto::Verdict { node: address, obstacle }| {
        fault(
            format!("cannot reach the relay of a standby at {address}: {obstacle}"),
            format!(
                "open {address} to this host, in the standby's firewall (services.blixard.openFirewall) and in any \
                 firewall between them, and see `journalctl -u blixard-relay` on the standby"
            ),
        )
    });
    let failing = failing.iter().map(|proto::RelayStatus { instance, error, .. }| {
        let ErrorText { message, hint } = ErrorText::parse(error);
        let fix = hint.unwrap_or_else(|| "see `journalctl -u blixard-relay` on the host".to_owned());
        fault(format!("the copy of {instance} is failing: {message}"), fix)
    });
    or_ok(socket.into_iter().chain(unreached).chain(failing), "the relay is available and can reach its standbys")
}
