//! Configuration rules that types cannot express.

use blixard_model::types::{Address, NodeRole};

use super::{ClusterConfig, Config};

/// A validation error.
pub struct Fault {
    /// The position in the file, in bytes.
    pub offset: usize,
    pub key: &'static str,
    pub reason: String,
}

impl Fault {
    pub const fn new(offset: usize, key: &'static str, reason: String) -> Self {
        Self { offset, key, reason }
    }
}

impl Config {
    /// Returns the first configured address that other hosts cannot connect to.
    pub(super) fn unusable_address(&self) -> Option<Fault> {
        let of = |address: &Address| Some(format!("other hosts cannot connect to {address}: {}", address.fault()?));
        let span = self.cluster.servers.span().start;
        let listed =
            self.servers().iter().find_map(|server| Some(Fault::new(span, "cluster.servers", of(&server.address)?)));
        let own = || {
            self.node
                .address
                .as_ref()
                .and_then(|own| Some(Fault::new(own.span().start, "node.address", of(own.get_ref())?)))
        };
        listed.or_else(own)
    }

    /// Checks the rules that types cannot express.
    pub(super) fn validate(&self) -> Result<(), Fault> {
        let servers = self.servers();
        let span = self.cluster.servers.span().start;
        for (position, server) in servers.iter().enumerate() {
            let earlier = &servers[..position];
            if earlier.iter().any(|other| other.name == server.name) {
                return Err(Fault::new(span, "cluster.servers", format!("{} is listed twice", server.name)));
            }
            if earlier.iter().any(|other| other.address == server.address) {
                return Err(Fault::new(
                    span,
                    "cluster.servers",
                    format!("{} is the address of two hosts", server.address),
                ));
            }
        }

        if let Some(reason) = self.credential_error() {
            return Err(Fault::new(span, "cluster", reason.to_owned()));
        }

        match (self.listed(), &self.node.address) {
            (None, None) => {
                let reason = format!(
                    "{} is not in cluster.servers, so its address is unknown; hint: set node.address, or add this \
                     host to cluster.servers on every host",
                    self.name()
                );
                return Err(Fault::new(self.node.name.span().start, "node.name", reason));
            }
            (Some(listed), Some(address)) if listed.address != *address.get_ref() => {
                let reason = format!(
                    "cluster.servers already sets this host's address to {}; hint: remove node.address",
                    listed.address
                );
                return Err(Fault::new(address.span().start, "node.address", reason));
            }
            _ => {}
        }

        if self.role() == NodeRole::Worker && servers.first().is_some_and(|first| first.name == *self.name()) {
            let reason =
                format!("{} cannot be a worker: the first host in cluster.servers bootstraps the cluster", self.name());
            return Err(Fault::new(self.node.role.span().start, "node.role", reason));
        }

        if self.tasks.user.get_ref() == &self.vms.user {
            let reason = format!(
                "{} also runs the VMs, so a task could send signals to them; hint: choose another user",
                self.vms.user
            );
            return Err(Fault::new(self.tasks.user.span().start, "tasks.user", reason));
        }

        self.validate_ports()
    }

    /// Returns the error in this host's join credential settings, if any.
    fn credential_error(&self) -> Option<&'static str> {
        let ClusterConfig { secret_file, next_secret_file, token_file, authority, .. } = &self.cluster;
        let key_file = &self.node.key_file;
        match [secret_file, token_file, key_file].into_iter().flatten().count() {
            0 => Some(
                "none of secret_file, token_file and node.key_file is set; hint: set exactly one of them to join the \
                 cluster",
            ),
            1 if secret_file.is_none() && next_secret_file.is_some() => {
                Some("next_secret_file is set without secret_file, which it replaces")
            }
            1 if key_file.is_some() && authority.is_none() => Some(
                "node.key_file requires authority, which identifies the cluster; hint: run `blixard cluster \
                 authority` to print its value",
            ),
            1 if key_file.is_none() && authority.is_some() => {
                Some("authority is set without node.key_file; hint: only a host with its own key needs authority")
            }
            1 => None,
            _ => {
                Some("more than one of secret_file, token_file and node.key_file is set; hint: set exactly one of them")
            }
        }
    }
}
