//! Golden encoding of level 10: kept client addresses, outbound and shared addresses, port ranges and host ports.

use blixard_model::command::{Command, LogEntry};
use blixard_model::format::level_of_entry;
use blixard_model::manifest::Manifest;
use blixard_model::types::Level;
use blixard_testkit::samples::{MANIFEST, entry, offer, samples};
use serde_json::{Value, json};

use super::assert_golden_encoding;

/// Returns a manifest of level 9 with a service, and `value` at `path`.
fn manifest(path: &str, value: Value) -> Manifest {
    let mut all: Value = serde_json::from_str(MANIFEST).unwrap();
    let web = &mut all["vms"]["web"];
    web["addresses"] = json!(["back"]);
    web["runners"].as_array_mut().unwrap().truncate(1);
    all["privateNetworks"] = json!({ "back": { "subnet": "10.80.0.0/24" } });
    all["services"] =
        json!({ "web": { "network": "back", "publish": [{ "address": "192.0.2.80", "port": 80, "guestPort": 80 }] } });
    let (parent, field) = path.rsplit_once('/').unwrap();
    all.pointer_mut(parent).unwrap()[field] = value;
    Manifest::parse(all.to_string().as_bytes()).unwrap()
}

fn additions() -> [LogEntry; 5] {
    [
        ("/services/web/keepClientAddress", json!(true)),
        ("/services/web/outboundAddress", json!("192.0.2.80")),
        ("/services/web/sharesAddresses", json!(true)),
        ("/services/web/publish/0/lastPort", json!(89)),
        ("/privateNetworks/back/hostPorts", json!({ "tcp": [443], "udp": [123] })),
    ]
    .map(|(path, value)| entry(offer(manifest(path, value))))
}

#[test]
fn public_service_encoding_is_stable() {
    assert_eq!(additions().map(|entry| level_of_entry(&entry.encode())), [Level(10); 5]);
    let raised = samples().into_iter().take(2).chain([entry(Command::RaiseLevel { level: Level(10) })]);
    let entries: Vec<_> = raised.chain(additions()).collect();
    assert_golden_encoding(include_str!("golden/10.txt"), Level(10), 0, &entries);
}

#[test]
fn a_service_without_the_additions_keeps_its_level_and_its_json() {
    let released = manifest("/services/web/keepClientAddress", json!(false));
    let text = json!([released.services, released.private_networks]).to_string();
    for field in ["keepClientAddress", "outboundAddress", "sharesAddresses", "lastPort", "hostPorts"] {
        assert!(!text.contains(field), "{text}");
    }
    assert_eq!(level_of_entry(&entry(offer(released)).encode()), Level(9));
}
