//! Whether the loss of any one host is survived, as text and as JSON.

use blixard_proto::api::{AddressOutage, Loss, Outage, Survival};
use serde_json::{Value, json};

/// Maximum number of hosts in the text.
const MAX_HOSTS: usize = 5;

pub fn lines(survival: &Survival) -> Vec<String> {
    if survival.is_certain() {
        return vec!["the loss of any one host is survived".to_owned()];
    }
    let more = survival.losses.len().checked_sub(MAX_HOSTS).filter(|more| *more > 0);
    let more = more.map(|more| format!("and {more} more hosts; see `blixard status --json`"));
    survival.worst_first().take(MAX_HOSTS).map(Loss::line).chain(more).chain(survival.unknown_lines()).collect()
}

/// Returns null if the response has no result of the check.
pub fn json(survival: Option<&Survival>) -> Value {
    let outage =
        |Outage { instance, code, cause }: &Outage| json!({ "instance": instance, "code": code, "cause": cause });
    let address = |AddressOutage { address, code, cause }: &AddressOutage| json!({ "address": address, "code": code, "cause": cause });
    let loss = |loss: &Loss| {
        let down: Value = loss.outages.iter().map(outage).collect();
        let addresses: Value = loss.addresses.iter().map(address).collect();
        json!({ "node": loss.node, "endsQuorum": loss.ends_quorum, "down": down, "addresses": addresses })
    };
    survival.map_or(Value::Null, |survival| {
        let losses: Vec<_> = survival.losses.iter().map(loss).collect();
        json!({ "survives": survival.is_certain(), "losses": losses, "unknown": survival.unknown })
    })
}
