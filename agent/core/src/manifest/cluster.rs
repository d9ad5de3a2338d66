//! Cluster-wide settings. They are part of the manifest, so that no option has to change on all hosts simultaneously.

use serde::{Deserialize, Serialize};

use super::{ManifestError, invalid};
use crate::format::{self, MinLevel};
use crate::types::{LeaseTerms, Level};

/// Maximum number of voters. Each voter adds cost to every write, and five survive the loss of two.
pub const MAX_SERVERS: usize = 5;
/// Lower bound of `replace_servers_after_seconds`. Restarting or upgrading a server takes less than this.
const MIN_REPLACE_AFTER_SECONDS: u32 = 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct ClusterSettings {
    /// The number of voters, given enough hosts: 1, 3 or 5.
    pub servers: usize,
    /// How long a server must be unreachable before another host replaces it.
    pub replace_servers_after_seconds: u32,
    /// The lease terms for nodes that arm from now on.
    pub lease: LeaseTerms,
    /// Which hosts must declare a new manifest before it becomes current.
    #[serde(with = "format::since_2")]
    pub adopt: AdoptionPolicy,
    /// The update policy of VMs that do not set their own.
    #[serde(with = "format::grown_since_3")]
    pub update_policy: UpdatePolicy,
    #[serde(with = "format::since_3")]
    pub updates_per_host: UpdatesPerHost,
    #[serde(with = "format::since_4")]
    pub keep_tasks_seconds: TaskRetention,
}

/// How a change that requires a restart is applied to a VM's running instances.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum UpdatePolicy {
    /// One replica at a time; each must be ready before the next is updated.
    #[default]
    Rolling,
    /// Each replica when it restarts for another reason.
    OnRestart,
    /// When an operator starts the rollout.
    Manual,
    /// Like `Rolling`, but the guest switches to its new system without a restart where possible.
    Live,
}

impl MinLevel for UpdatePolicy {
    fn since(&self) -> Level {
        Level(if *self == Self::Live { 5 } else { 3 })
    }
}

impl MinLevel for Option<UpdatePolicy> {
    fn since(&self) -> Level {
        self.map_or(Level(3), |policy| policy.since())
    }
}

/// Maximum number of instances per host that restart concurrently for an update.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct UpdatesPerHost(pub u16);

impl Default for UpdatesPerHost {
    fn default() -> Self {
        Self(4)
    }
}

/// How long a finished task is retained, in seconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TaskRetention(pub u32);

impl Default for TaskRetention {
    fn default() -> Self {
        Self(7 * 24 * 60 * 60)
    }
}

/// Which hosts must declare a new manifest before it becomes current.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AdoptionPolicy {
    #[default]
    FirstHost,
    /// More than half of all members.
    MostHosts,
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            servers: 3,
            replace_servers_after_seconds: 300,
            lease: LeaseTerms::DEFAULT,
            adopt: AdoptionPolicy::FirstHost,
            update_policy: UpdatePolicy::Rolling,
            updates_per_host: UpdatesPerHost::default(),
            keep_tasks_seconds: TaskRetention::default(),
        }
    }
}

impl ClusterSettings {
    pub(super) fn validate(self) -> Result<(), ManifestError> {
        let Self { servers, replace_servers_after_seconds: seconds, updates_per_host, .. } = self;
        if servers % 2 == 0 || servers > MAX_SERVERS {
            let why = "it is 1, 3 or 5: an even number survives the loss of no more servers than the odd one below it";
            return Err(invalid("cluster.servers", format!("{servers} servers: {why}")));
        }
        if updates_per_host.0 == 0 {
            return Err(invalid(
                "cluster.updatesPerHost",
                "0: nothing would ever be updated; set updatePolicy to manual",
            ));
        }
        if seconds < MIN_REPLACE_AFTER_SECONDS {
            return Err(invalid(
                "cluster.replaceServersAfterSeconds",
                format!("{seconds} s: a restart may take that long; at least {MIN_REPLACE_AFTER_SECONDS}"),
            ));
        }
        Ok(())
    }

    /// Returns one line for each setting that `after` changes.
    pub fn differences(self, after: &Self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.servers != after.servers {
            lines.push(format!("change the cluster: servers {} → {}", self.servers, after.servers));
        }
        let (seconds, seconds_after) = (self.replace_servers_after_seconds, after.replace_servers_after_seconds);
        if seconds != seconds_after {
            lines.push(format!("change the cluster: a silent server is replaced after {seconds} → {seconds_after} s"));
        }
        if self.lease != after.lease {
            lines.push(format!("change the cluster: lease {} → {}", self.lease, after.lease));
        }
        if self.adopt != after.adopt {
            lines.push(match after.adopt {
                AdoptionPolicy::FirstHost => {
                    "change the cluster: the first host that carries a new manifest brings it".to_owned()
                }
                AdoptionPolicy::MostHosts => "change the cluster: most hosts have to carry a new manifest".to_owned(),
            });
        }
        if self.update_policy != after.update_policy {
            lines.push(
                match after.update_policy {
                    UpdatePolicy::Rolling => "change the cluster: changed VMs are updated one replica after the other",
                    UpdatePolicy::OnRestart => "change the cluster: changed VMs are updated when they are started anew",
                    UpdatePolicy::Manual => "change the cluster: changed VMs are updated once a person says so",
                    UpdatePolicy::Live => "change the cluster: changed VMs take their new systems while they run",
                }
                .to_owned(),
            );
        }
        let (updates, updates_after) = (self.updates_per_host.0, after.updates_per_host.0);
        if updates != updates_after {
            lines.push(format!("change the cluster: updates at a time on a host {updates} → {updates_after}"));
        }
        let (keep, keep_after) = (self.keep_tasks_seconds.0, after.keep_tasks_seconds.0);
        if keep != keep_after {
            lines.push(format!("change the cluster: tasks that are over are kept for {keep} → {keep_after} s"));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::super::Manifest;
    use super::*;

    fn parse(cluster: &str) -> Result<ClusterSettings, String> {
        let json = format!(r#"{{ "version": 1, "cluster": {cluster}, "vms": {{}} }}"#);
        Manifest::parse(json.as_bytes()).map(|manifest| manifest.cluster).map_err(|error| error.to_string())
    }

    #[test]
    fn unset_settings_have_their_documented_defaults() {
        let without = Manifest::parse(br#"{ "version": 1, "vms": {} }"#).unwrap();
        assert_eq!(
            without.cluster,
            ClusterSettings {
                servers: 3,
                replace_servers_after_seconds: 300,
                lease: LeaseTerms::DEFAULT,
                adopt: AdoptionPolicy::FirstHost,
                update_policy: UpdatePolicy::Rolling,
                updates_per_host: UpdatesPerHost(4),
                keep_tasks_seconds: TaskRetention(604_800),
            }
        );
        assert_eq!(parse("{}").unwrap(), without.cluster);
        assert_eq!(parse(r#"{ "servers": 5 }"#).unwrap().servers, 5);
    }

    #[test]
    fn invalid_settings_are_rejected_with_their_path() {
        for (cluster, path) in [
            (r#"{ "servers": 0 }"#, "cluster.servers"),
            (r#"{ "servers": 2 }"#, "cluster.servers"),
            (r#"{ "servers": 7 }"#, "cluster.servers"),
            (r#"{ "replaceServersAfterSeconds": 9 }"#, "cluster.replaceServersAfterSeconds"),
            (r#"{ "updatesPerHost": 0 }"#, "cluster.updatesPerHost"),
            (r#"{ "server": 3 }"#, "cluster"),
            (r#"{ "lease": "slow" }"#, "cluster.lease"),
            (r#"{ "lease": { "leaseMs": 5000, "renewMs": 1000, "killMs": 3000, "waitMs": 8000 } }"#, "cluster.lease"),
        ] {
            let error = parse(cluster).expect_err(cluster);
            assert!(error.contains(path), "{cluster}: {error}");
        }
    }
}
