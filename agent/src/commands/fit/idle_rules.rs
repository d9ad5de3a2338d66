//! Placement preferences that match no host, and so have no effect. They are usually typing errors.

use blixard_daemon::config::Config;
use blixard_model::manifest::Manifest;
use blixard_model::untrusted::escape;

pub fn warnings(manifest: &Manifest, hosts: &[Config]) -> Vec<String> {
    let values = |key: &str| hosts.iter().filter_map(|host| host.node.labels.get(key)).collect::<Vec<_>>();
    let mut warnings = Vec::new();
    for (vm, rules) in manifest.vms.iter().filter_map(|(vm, spec)| Some((vm, spec.placement.as_deref()?))) {
        let mut warn =
            |field: &str, what: String| warnings.push(format!("vms.{vm}.placement.{field}: {}", escape(&what)));
        for name in rules.preferred_hosts.iter().filter(|name| hosts.iter().all(|host| host.name() != *name)) {
            warn("preferredHosts", format!("no host is named {name}"));
        }
        for (key, value) in rules.preferred_labels.iter().filter(|(key, value)| !values(key).contains(value)) {
            warn("preferredLabels", format!("no host has the label {key}={value}"));
        }
        if let Some(key) = rules.spread.as_ref().filter(|key| values(key).is_empty()) {
            warn("spread", format!("no host has the label {key}"));
        }
    }
    warnings
}
