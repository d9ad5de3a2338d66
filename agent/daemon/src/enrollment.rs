//! A host's enrollment: its identity and role in the cluster, persisted in the store. A host enrols by bootstrapping or
//! joining a cluster.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use blixard_cluster::pki::{
    self, Authority, AuthorityError, HostKey, IdentityError, JoinToken, NodeIdentity, NodeKey, Secrets,
};
use blixard_cluster::store::{Store, StoreError};
use blixard_cluster::transport::{
    BootstrapDecision, Directory, JoinParams, Joined, Member, ProbeResult, TwoClusters, decide, join, join_declared,
    probe_servers, redeem,
};
use blixard_core::NEWER_AGENT_HINT;
use blixard_core::command::{Command, NewNode};
use blixard_core::types::{ClusterEpoch, ClusterId, Level, NodeId, RaftId, TrustAnchor};
use serde::{Deserialize, Serialize};

use crate::config::Config;

/// The bootstrap server's Raft id. Every new server starts with it as the only voter and learns the rest from the log.
pub const FOUNDER: RaftId = RaftId(1);
/// Retry intervals for joining: with the cluster secret, and without it.
const ASK_AGAIN: Duration = Duration::from_millis(500);
const ASK_MEMBERS_AGAIN: Duration = Duration::from_secs(10);

/// A member's persisted identity and role.
#[derive(Debug, Clone)]
pub struct Seat {
    pub identity: NodeIdentity,
    /// The Raft id of a server; `None` for a worker.
    pub raft: Option<RaftId>,
    /// The most recent Raft id of this host. Raft ids are never reused.
    pub spent: RaftId,
    /// The last known servers, which are contacted before the state is available.
    pub members: Directory,
    /// The cluster's first command, on the bootstrap host only.
    pub founding: Option<Command>,
}

/// Why a host could not enrol or load its enrollment.
#[derive(Debug, thiserror::Error)]
pub enum SeatError {
    #[error("cannot read this host's identity from {path}: it was {NEWER_AGENT_HINT}")]
    Decode { path: PathBuf },
    #[error("cannot read this host's identity")]
    Identity(#[source] IdentityError),
    #[error("cannot store this host's identity")]
    Keep(#[source] StoreError),
    #[error("cannot make the cluster's authority")]
    Found(#[source] AuthorityError),
    #[error(transparent)]
    TwoClusters(TwoClusters),
    #[error(
        "the data in {path} belongs to cluster {own}, but {other} is in cluster {found}: correct cluster.servers, or, \
         to give up this host's data of {own}, move that directory away"
    )]
    OtherCluster { path: PathBuf, own: ClusterId, other: String, found: ClusterId },
    #[error(
        "the data in {path} is of a host named {kept}: set node.name to that, or, to have it join as a new \
         host, move that directory away"
    )]
    OtherName { path: PathBuf, kept: String },
}

/// The stored form of an enrollment: first only the key, then the full record.
#[derive(Serialize, Deserialize)]
enum Kept {
    /// The key of a joining host, stored so that it retries with the same identity after a crash.
    Asking {
        key: Vec<u8>,
    },
    Seated(Box<Seated>),
    /// Like `Joining`, for a former member of `cluster` in the given epoch.
    Rejoining {
        key: Vec<u8>,
        cluster: ClusterId,
        was_in: ClusterEpoch,
    },
}

impl Kept {
    fn read(config: &Config, bytes: &[u8]) -> Result<Self, SeatError> {
        // Errors name only the Raft directory, because the volumes next to it should be kept.
        let path = || config.raft_dir();
        match postcard::from_bytes(bytes).map_err(|_| SeatError::Decode { path: path() })? {
            Self::Seated(seated) if seated.name != *config.name() => {
                Err(SeatError::OtherName { path: path(), kept: seated.name.to_string() })
            }
            kept => Ok(kept),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Seated {
    name: blixard_core::types::NodeName,
    identity: NodeIdentity,
    raft: Option<RaftId>,
    spent: RaftId,
    members: Vec<(NodeId, Member)>,
    founding: Option<Command>,
}

impl Seat {
    /// Loads the stored enrollment, or creates one. An uninitialised host retries until it can join or bootstrap a
    /// cluster, using the secret or else its key or token. `on_wait` receives the reason for each retry.
    ///
    /// # Errors
    /// Fails if retrying cannot help.
    pub async fn take(
        config: &Config,
        secrets: Option<&Secrets>,
        store: &mut Store,
        kept: Option<Vec<u8>>,
        understands: Level,
        tell: impl Fn(String),
    ) -> Result<Self, SeatError> {
        let decode = |key: &[u8]| NodeKey::decode(key).map_err(SeatError::Identity);
        let (key, was_in) = match kept.map(|bytes| Kept::read(config, &bytes)).transpose()? {
            Some(Kept::Seated(seated)) => return Ok(seated.into_seat()),
            Some(Kept::Asking { key }) => (decode(&key)?, None),
            Some(Kept::Rejoining { key, was_in, .. }) => (decode(&key)?, Some(was_in)),
            None => {
                let key = NodeKey::generate().map_err(SeatError::Identity)?;
                store.set_identity(&encode(&Kept::Asking { key: key.encode() })).map_err(SeatError::Keep)?;
                (key, None)
            }
        };
        let asking = JoinParams {
            own: config.own(),
            key,
            previous_epoch: was_in,
            supported_level: understands,
            role: config.role(),
        };
        let seat = Self::ask(config, secrets, &asking, tell).await?;
        seat.keep(config, store)?;
        Ok(seat)
    }

    /// Decodes a stored enrollment. Returns `None` if the host is not a member yet.
    ///
    /// # Errors
    /// Fails if the record is unreadable or belongs to another host.
    pub fn of_kept(config: &Config, kept: &[u8]) -> Result<Option<Self>, SeatError> {
        Ok(match Kept::read(config, kept)? {
            Kept::Seated(seated) => Some(seated.into_seat()),
            Kept::Asking { .. } | Kept::Rejoining { .. } => None,
        })
    }

    /// Writes only the key and the cluster to an empty store, so that the node rejoins with that key.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn keep_to_rejoin(&self, store: &mut Store) -> Result<(), SeatError> {
        let NodeIdentity { cluster, epoch: was_in, .. } = self.identity;
        let key = self.identity.key().map_err(SeatError::Identity)?.encode();
        store.set_identity(&encode(&Kept::Rejoining { key, cluster, was_in })).map_err(SeatError::Keep)
    }

    /// Returns the cluster that a stored record is enrolled in or rejoining; `None` if it is joining or unreadable.
    pub fn cluster_of(kept: &[u8]) -> Option<ClusterId> {
        match postcard::from_bytes(kept).ok()? {
            Kept::Seated(seated) => Some(seated.identity.cluster),
            Kept::Rejoining { cluster, .. } => Some(cluster),
            Kept::Asking { .. } => None,
        }
    }

    /// Stores the enrollment durably.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn keep(&self, config: &Config, store: &mut Store) -> Result<(), SeatError> {
        store.set_identity(&self.encode(config)).map_err(SeatError::Keep)
    }

    /// Encodes the enrollment for the store.
    pub fn encode(&self, config: &Config) -> Vec<u8> {
        encode(&Kept::Seated(Box::new(Seated::new(config, self))))
    }

    /// Returns this enrollment as a server with the Raft id `raft`.
    #[must_use]
    pub fn enlisted(self, raft: RaftId) -> Self {
        Self { raft: Some(raft), spent: raft, ..self }
    }

    /// Returns this enrollment as a worker, with `members` as the last known servers.
    #[must_use]
    pub fn dismissed(self, members: Directory) -> Self {
        Self { raft: None, members, founding: None, ..self }
    }

    /// Decodes a stored enrollment without validation. Returns `None` if it is incomplete or unreadable.
    pub fn of(kept: &[u8]) -> Option<Self> {
        match postcard::from_bytes(kept).ok()? {
            Kept::Seated(seated) => Some(seated.into_seat()),
            Kept::Asking { .. } | Kept::Rejoining { .. } => None,
        }
    }

    async fn ask(
        config: &Config,
        secrets: Option<&Secrets>,
        asking: &JoinParams,
        tell: impl Fn(String),
    ) -> Result<Self, SeatError> {
        let mut told = String::new();
        loop {
            let (asked, again) = match secrets {
                Some(secrets) => (Self::ask_by_secret(config, secrets, asking).await?, ASK_AGAIN),
                None => (Self::ask_members(config, asking).await, ASK_MEMBERS_AGAIN),
            };
            let waiting = match asked {
                ControlFlow::Break(seat) => return Ok(seat),
                ControlFlow::Continue(waiting) => waiting,
            };
            if waiting != told {
                tracing::warn!(reason = waiting, "this host is not a member yet");
                told.clone_from(&waiting);
            }
            tell(waiting);
            tokio::time::sleep(again).await;
        }
    }

    /// Makes one attempt to join or bootstrap with the cluster secret. Returns the enrollment, or the reason to retry.
    async fn ask_by_secret(
        config: &Config,
        secrets: &Secrets,
        asking: &JoinParams,
    ) -> Result<ControlFlow<Self, String>, SeatError> {
        let answers = probe_servers(config.servers(), secrets, config.name()).await;
        let servers = match decide(&answers).map_err(SeatError::TwoClusters)? {
            BootstrapDecision::Bootstrap if asking.previous_epoch.is_some() => {
                let reason = "this host rejoins its cluster, and no server that answers is in a cluster";
                return Ok(ControlFlow::Continue(reason.to_owned()));
            }
            BootstrapDecision::Bootstrap => return Self::found(config, secrets, asking).map(ControlFlow::Break),
            BootstrapDecision::Wait(reason) => return Ok(ControlFlow::Continue(reason)),
            BootstrapDecision::Join(servers) => servers,
        };
        let mut failures = Vec::new();
        for server in servers {
            match join(&server, secrets, asking).await {
                Ok(joined) => return Ok(ControlFlow::Break(joined.into())),
                Err(error) => failures.push(blixard_sys::error_chain(&error)),
            }
        }
        Ok(ControlFlow::Continue(failures.join("; ")))
    }

    /// Like [`Self::try_with_secret`], for a host without the secret. It joins through a member and never bootstraps.
    async fn ask_members(config: &Config, asking: &JoinParams) -> ControlFlow<Self, String> {
        let credential = match Credential::read(config) {
            Ok(credential) => credential,
            Err(reason) => return ControlFlow::Continue(reason),
        };
        let mut failures = Vec::new();
        for server in config.servers().iter().filter(|server| server.name != *config.name()) {
            let joined = match &credential {
                Credential::Token(token) => redeem(server, token, asking).await,
                Credential::Key(key, anchor) => join_declared(server, key, *anchor, asking).await,
            };
            match joined {
                Ok(joined) => return ControlFlow::Break(joined.into()),
                Err(error) => failures.push(blixard_sys::error_chain(&error)),
            }
        }
        if failures.is_empty() {
            failures.push(
                "a host without the cluster secret joins by way of a member: list one in cluster.servers".to_owned(),
            );
        }
        ControlFlow::Continue(failures.join("; "))
    }

    fn found(config: &Config, secrets: &Secrets, asking: &JoinParams) -> Result<Self, SeatError> {
        let JoinParams { own, key, supported_level: understands, role, .. } = asking;
        let authority = Authority::create(pki::generate_cluster_id()).map_err(SeatError::Found)?;
        let (cluster, epoch, node, raft) = (authority.cluster(), ClusterEpoch::FIRST, NodeId(1), FOUNDER);
        let request = key.request().map_err(SeatError::Identity)?;
        let issued = authority.issue_with_own_ca(&request, epoch, node).map_err(SeatError::Found)?;
        let identity = key.identify(cluster, epoch, node, issued);
        let first = NewNode {
            name: own.name.clone(),
            address: own.address.clone(),
            key: Authority::key_of(&request).map_err(SeatError::Found)?,
            understands: *understands,
            role: *role,
        };
        let raft = Some(raft);
        let member = Member { name: own.name.clone(), address: own.address.clone(), raft };
        tracing::info!(%cluster, "this host founds the cluster");
        Ok(Self {
            identity: identity.map_err(SeatError::Identity)?,
            raft,
            spent: FOUNDER,
            members: Directory::of([(node, member)]),
            founding: Some(Command::Bootstrap {
                cluster,
                ca_certificate: authority.certificate().to_vec(),
                sealed_ca_key: authority.seal(secrets.current()),
                first,
                listed_servers: config.servers().len(),
            }),
        })
    }

    /// Checks that no reachable configured server belongs to another cluster.
    ///
    /// # Errors
    /// [`EnrollmentError::OtherCluster`] if one does.
    pub async fn check_cluster(&self, config: &Config, secrets: Option<&Secrets>) -> Result<(), SeatError> {
        // Without the secret, responses cannot be authenticated. Other clusters' certificates are rejected anyway.
        let Some(secrets) = secrets else { return Ok(()) };
        for (server, answer) in probe_servers(config.servers(), secrets, config.name()).await {
            match answer {
                ProbeResult::Member(found) if found != self.identity.cluster => {
                    return Err(SeatError::OtherCluster {
                        path: config.raft_dir(),
                        own: self.identity.cluster,
                        other: server.to_string(),
                        found,
                    });
                }
                ProbeResult::Failed(error) => {
                    tracing::debug!(peer = %server, error = blixard_sys::error_chain(&error), "a server could not be asked");
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The token or key that a host without the cluster secret joins with.
enum Credential {
    Token(JoinToken),
    Key(HostKey, TrustAnchor),
}

impl Credential {
    /// Reads the credential. Called on every attempt, because an operator may have replaced the file.
    fn read(config: &Config) -> Result<Self, String> {
        let key = config.node.key_file.as_ref().zip(config.cluster.authority);
        match (key, &config.cluster.token_file) {
            (Some((path, anchor)), _) => {
                HostKey::read(path).map(|key| Self::Key(key, anchor)).map_err(|error| blixard_sys::error_chain(&error))
            }
            (None, Some(path)) => {
                JoinToken::read(path).map(Self::Token).map_err(|error| blixard_sys::error_chain(&error))
            }
            (None, None) => unreachable!("a configuration without a secret has a key or a token"),
        }
    }
}

impl From<Joined> for Seat {
    fn from(joined: Joined) -> Self {
        let Joined { identity, raft, members } = joined;
        Self { identity, raft, spent: raft.unwrap_or_default(), members, founding: None }
    }
}

impl Seated {
    fn new(config: &Config, seat: &Seat) -> Self {
        Self {
            name: config.name().clone(),
            identity: seat.identity.clone(),
            raft: seat.raft,
            spent: seat.spent,
            members: seat.members.members().map(|(node, member)| (node, member.clone())).collect(),
            founding: seat.founding.clone(),
        }
    }

    fn into_seat(self) -> Seat {
        let members = Directory::of(self.members);
        Seat { identity: self.identity, raft: self.raft, spent: self.spent, members, founding: self.founding }
    }
}

fn encode(kept: &Kept) -> Vec<u8> {
    postcard::to_stdvec(kept).expect("a seat has no part that postcard refuses")
}
