//! Whether hosts with these configurations would form one cluster. The rule is in `cluster::transport::bootstrap`.

use std::collections::BTreeSet;

use blixard_daemon::config::Config;
use blixard_model::types::NodeName;

/// Returns the host that bootstraps the cluster.
///
/// # Errors
/// Why no cluster, or more than one, would form.
pub fn first_server(configs: &[Config]) -> Result<&NodeName, String> {
    let mut names = BTreeSet::new();
    for config in configs {
        if !names.insert(config.name()) {
            return Err(format!("two hosts are named {}\nhint: give each host its own node.name", config.name()));
        }
    }

    let mut addresses = BTreeSet::new();
    for config in configs {
        let address = config.advertised().address;
        if !addresses.insert(address.to_string()) {
            return Err(format!("two hosts have the address {address}\nhint: give each host its own address"));
        }
    }

    let first = only_bootstrapper(configs)?;
    let listed = first.servers();
    let present = listed.iter().filter(|server| names.contains(&server.name)).count();
    if present <= listed.len() / 2 {
        return Err(format!(
            "only {present} of the {} hosts in cluster.servers exist, and the bootstrap needs a majority\n\
             hint: list all hosts of the cluster, or correct cluster.servers",
            listed.len()
        ));
    }

    for config in configs {
        let knows_a_server = config.servers().iter().any(|server| names.contains(&server.name));
        if !knows_a_server {
            return Err(format!(
                "the cluster.servers of {} has none of these hosts\nhint: use the same cluster.servers on every host",
                config.name()
            ));
        }
    }
    Ok(first.name())
}

/// Returns the host that is the first in its own `cluster.servers`, or an error unless exactly one is.
fn only_bootstrapper(configs: &[Config]) -> Result<&Config, String> {
    let is_first = |config: &&Config| config.servers().first().is_some_and(|first| first.name == *config.name());
    let candidates: Vec<_> = configs.iter().filter(is_first).collect();
    match candidates[..] {
        [first] => Ok(first),
        [] => Err("no host is the first in its cluster.servers, so none bootstraps the cluster\n\
                   hint: list all hosts of the cluster, or correct cluster.servers"
            .to_owned()),
        [one, other, ..] => Err(format!(
            "{} and {} are each the first in their cluster.servers, so both bootstrap a cluster\n\
             hint: use the same cluster.servers on every host",
            one.name(),
            other.name()
        )),
    }
}
