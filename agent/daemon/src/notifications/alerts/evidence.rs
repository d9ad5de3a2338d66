//! Decides whether the absence of a problem from a status shows that it is resolved.

use blixard_proto::problem::{Family, ProblemCode as Code};
use blixard_proto::state::InstanceState;

use super::{Key, Situation};

impl Situation<'_> {
    /// Returns whether a problem that the status lacks may still exist.
    pub fn is_uncertain(&self, key: &Key) -> bool {
        self.lacks_report(&key.reporter) || self.is_unobservable(key) || self.has_changed(key)
    }

    fn is_unreachable(&self, host: &str) -> bool {
        self.hosts.get(host).is_some_and(|host| !host.alive)
    }

    /// A host that was removed from the cluster has taken its problems along.
    fn lacks_report(&self, host: &String) -> bool {
        self.hosts.get(host.as_str()).is_some_and(|node| !node.alive || !self.status.reporting_hosts.contains(host))
    }

    /// Returns whether the subject is in a state in which the problem would not show.
    fn is_unobservable(&self, key: &Key) -> bool {
        // A host that is down has no loss to predict, and a VM that is down needs no spare capacity.
        if key.is(Code::FailoverWithoutHost) {
            return self.hosts.values().any(|host| !host.alive)
                || self.instances.values().any(|instance| instance.state() == Some(InstanceState::Pending))
                || self.status.survival.as_ref().is_some_and(|survival| !survival.unknown.is_empty());
        }
        // The path to a host that is down, or has just started, has not been probed.
        if key.is(Code::TunnelBroken) {
            return self.hosts.values().any(|host| self.lacks_report(&host.name));
        }
        match self.instance(key) {
            Some(instance) => {
                instance.state() == Some(InstanceState::Paused)
                    || instance.is_down()
                    || self.is_unreachable(&instance.node)
                    || self.is_unreachable(&instance.volumes_host)
            }
            None => self.host(key).is_some_and(|host| !host.alive),
        }
    }

    /// Returns whether the status has the problem under another key.
    fn has_changed(&self, key: &Key) -> bool {
        match key.family() {
            None => self.has_like(key, &key.code),
            Some(Family::AnySubject) => self
                .keys
                .iter()
                .any(|other| other.code == key.code && (other.resource == key.resource || key.resource.is_empty())),
            family => Code::ALL.iter().any(|code| code.row().family == family && self.has_like(key, code.as_str())),
        }
    }

    /// Returns whether any host reports `code` for the subject and the resource of `key`.
    fn has_like(&self, key: &Key, code: &str) -> bool {
        let wanted = Key { code: code.to_owned(), reporter: String::new(), ..key.clone() };
        self.keys
            .range(&wanted..)
            .next()
            .is_some_and(|other| Key { reporter: String::new(), ..other.clone() } == wanted)
    }
}
