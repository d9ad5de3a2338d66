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
    if let Some(repeated) = configs.iter().find(|config| !names.insert(config.name())) {
        return Err(format!("two hosts are named {}\nhint: give each host its own node.name", repeated.name()));
    }
    let mut addresses = BTreeSet::new();
    if let Some(repeated) =
        configs.iter().map(Config::advertised).find(|own| !addresses.insert(own.address.to_string()))
    {
        return Err(format!("two hosts have the address {}\nhint: give each host its own address", repeated.address));
    }
    let is_first = |config: &&Config| config.servers().first().is_some_and(|first| first.name == *config.name());
    let first = match configs.iter().filter(is_first).collect::<Vec<_>>()[..] {
        [first] => first,
        [] => {
            return Err("no host is the first in its cluster.servers, so none bootstraps the cluster\n\
                        hint: list all hosts of the cluster, or correct cluster.servers"
                .to_owned());
        }
        [one, other, ..] => {
            return Err(format!(
                "{} and {} are each the first in their cluster.servers, so both bootstrap a cluster\n\
                 hint: use the same cluster.servers on every host",
                one.name(),
                other.name()
            ));
        }
    };
    let listed = first.servers();
    let present = listed.iter().filter(|server| names.contains(&server.name)).count();
    if present <= listed.len() / 2 {
        return Err(format!(
            "only {present} of the {} hosts in cluster.servers exist, and the bootstrap needs a majority\n\
             hint: list all hosts of the cluster, or correct cluster.servers",
            listed.len()
        ));
    }
    let knows_no_server = |config: &&Config| config.servers().iter().all(|server| !names.contains(&server.name));
    match configs.iter().find(knows_no_server) {
        Some(lost) => Err(format!(
            "the cluster.servers of {} has none of these hosts\nhint: use the same cluster.servers on every host",
            lost.name()
        )),
        None => Ok(first.name()),
    }
}
