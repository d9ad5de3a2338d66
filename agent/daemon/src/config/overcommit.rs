//! CPU overcommit: how many vCPUs a host offers for each of its CPUs.

use blixard_model::command::NodeInfo;
use serde::Deserialize;

use super::ResourceOverrides;

/// The ratio of vCPUs to CPUs, from 1 to 100.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Deserialize)]
#[serde(try_from = "f64")]
pub struct Overcommit {
    percent: u32,
}

impl Overcommit {
    const NONE: Self = Self { percent: 100 };
    const DEFAULT: Self = Self { percent: 400 };

    /// Applies the ratio to a registration that has one vCPU per CPU.
    pub fn apply(self, mut info: NodeInfo) -> NodeInfo {
        let cpus = info.resources.cpus;
        let vcpus = u32::try_from(u64::from(cpus) * u64::from(self.percent) / 100).unwrap_or(u32::MAX);
        if vcpus > cpus {
            info.resources.cpus = vcpus;
            info.max_vcpus = Some(cpus);
        }
        info
    }
}

impl TryFrom<f64> for Overcommit {
    type Error = String;

    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the range is checked")]
    fn try_from(ratio: f64) -> Result<Self, String> {
        if (1.0..=100.0).contains(&ratio) {
            Ok(Self { percent: (ratio * 100.0).round() as u32 })
        } else {
            Err(format!("invalid CPU overcommit {ratio}: expected a ratio from 1 to 100"))
        }
    }
}

impl ResourceOverrides {
    /// Returns the host's ratio. An explicit `cpus` is the whole capacity unless a ratio is set as well.
    pub fn overcommit(&self) -> Overcommit {
        self.cpu_overcommit.unwrap_or(if self.cpus.is_some() { Overcommit::NONE } else { Overcommit::DEFAULT })
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use blixard_model::types::Resources;

    use super::*;
    use crate::config::{Config, ConfigError};

    /// Returns the registration of a machine with 6 CPUs.
    fn registered(resources: &str) -> Result<NodeInfo, ConfigError> {
        let text = format!(
            "node.name = 'alpha'\ncluster.servers = ['alpha@10.0.0.1:7420']\ncluster.secret_file = '/run/secret'\n\
             [resources]\n{resources}"
        );
        let config = Config::parse(Path::new("config.toml"), &text)?;
        let offered = config.allocatable(Resources { cpus: 6, memory_mib: 4608, disk_mib: 2048 });
        Ok(config.resources.overcommit().apply(NodeInfo::new(offered, "x86_64-linux")))
    }

    #[test]
    fn only_cpus_are_overcommitted_and_an_explicit_capacity_is_kept() {
        for (resources, cpus, max_vcpus) in [
            ("", 24, Some(6)),
            ("reserve.cpus = 2", 16, Some(4)),
            ("reserve.cpus = 9", 0, None),
            ("cpu_overcommit = 1", 6, None),
            ("cpu_overcommit = 1.75", 10, Some(6)),
            ("cpus = 16", 16, None),
            ("cpus = 4\ncpu_overcommit = 2", 8, Some(4)),
        ] {
            let info = registered(resources).unwrap();
            let expected = Resources { cpus, memory_mib: 4096, disk_mib: 1024 };
            assert_eq!((info.resources, info.max_vcpus), (expected, max_vcpus), "{resources}");
        }
    }

    #[test]
    fn a_ratio_outside_the_range_is_refused() {
        for ratio in ["0", "0.5", "-4", "101", "nan", "inf"] {
            let error = registered(&format!("cpu_overcommit = {ratio}")).unwrap_err().to_string();
            assert!(error.contains("from 1 to 100"), "{ratio}: {error}");
        }
    }
}
