//! A host's enrollment: its identity and role in the cluster, persisted in the store. A host enrols by bootstrapping or
//! joining a cluster.

use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use blixard_cluster::pki::{
    self, Authority, AuthorityError, HostKey, IdentityError, JoinToken, NodeIdentity, NodeKey, Secrets,
};
use blixard_cluster::store::{StateStore, StoreError};
use blixard_cluster::transport::{
    BootstrapDecision, JoinParams, Joined, Member, MemberDirectory, ProbeResult, TwoClusters, decide, join,
    join_declared, probe_servers, redeem,
};
use blixard_model::NEWER_AGENT_HINT;
use blixard_model::command::{Command, NewNode};
use blixard_model::types::{ClusterEpoch, ClusterId, Level, NodeId, NodeName, RaftId, TrustAnchor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::config::Config;

/// The bootstrap server's Raft id. Every new server starts with it as the only voter and learns the rest from the log.
pub const BOOTSTRAP_RAFT_ID: RaftId = RaftId(1);
/// Retry intervals for joining: with the cluster secret, and without it.
const SECRET_RETRY_INTERVAL: Duration = Duration::from_millis(500);
const CREDENTIAL_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// A member's persisted identity and role. The fields and their order are a stored format.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Enrollment {
    pub identity: NodeIdentity,
    /// The Raft id of a server; `None` for a worker.
    pub raft: Option<RaftId>,
    /// The most recent Raft id of this host. Raft ids are never reused.
    pub last_raft_id: RaftId,
    /// The last known servers, which are contacted before the state is available.
    #[serde(serialize_with = "serialize_members", deserialize_with = "deserialize_members")]
    pub members: MemberDirectory,
    /// The cluster's first command, on the bootstrap host only.
    pub bootstrap_command: Option<Command>,
}

/// Why a host could not enrol or load its enrollment.
#[derive(Debug, thiserror::Error)]
pub enum EnrollmentError {
    #[error("cannot read this host's identity from {path}: it was {NEWER_AGENT_HINT}")]
    Decode { path: PathBuf },
    #[error("cannot read this host's identity")]
    Identity(#[source] IdentityError),
    #[error("cannot store this host's identity")]
    Persist(#[source] StoreError),
    #[error("cannot create the cluster's certificate authority")]
    Bootstrap(#[source] AuthorityError),
    #[error(transparent)]
    TwoClusters(TwoClusters),
    #[error(
        "the data in {path} belongs to cluster {own}, but {other} is in cluster {found}\n\
         hint: fix cluster.servers, or move that directory away to discard this host's data of {own}"
    )]
    OtherCluster { path: PathBuf, own: ClusterId, other: String, found: ClusterId },
    #[error(
        "the data in {path} belongs to a host named {kept}\n\
         hint: set node.name to that name, or move that directory away to join as a new host"
    )]
    OtherName { path: PathBuf, kept: String },
}

/// The stored form of an enrollment: first only the key, then the full record.
#[derive(Serialize, Deserialize)]
enum StoredEnrollment {
    /// The key of a joining host, stored so that it retries with the same identity after a crash.
    Joining {
        key: Vec<u8>,
    },
    Enrolled(NodeName, Box<Enrollment>),
    /// Like `Joining`, for a former member of `cluster` in the given epoch.
    Rejoining {
        key: Vec<u8>,
        cluster: ClusterId,
        was_in: ClusterEpoch,
    },
}

impl StoredEnrollment {
    fn read(config: &Config, bytes: &[u8]) -> Result<Self, EnrollmentError> {
        // Errors name only the Raft directory, because the volumes next to it should be kept.
        let path = || config.raft_dir();
        match postcard::from_bytes(bytes).map_err(|_| EnrollmentError::Decode { path: path() })? {
            Self::Enrolled(name, _) if name != *config.name() => {
                Err(EnrollmentError::OtherName { path: path(), kept: name.to_string() })
            }
            stored => Ok(stored),
        }
    }
}

impl Enrollment {
    /// Loads the stored enrollment, or creates one. An uninitialised host retries until it can join or bootstrap a
    /// cluster, using the secret or else its key or token. `on_wait` receives the reason for each retry.
    ///
    /// # Errors
    /// Fails if retrying cannot help.
    pub async fn load_or_enroll(
        config: &Config,
        secrets: Option<&Secrets>,
        store: &mut StateStore,
        stored: Option<Vec<u8>>,
        understands: Level,
        on_wait: impl Fn(String),
    ) -> Result<Self, EnrollmentError> {
        let decode = |key: &[u8]| NodeKey::decode(key).map_err(EnrollmentError::Identity);
        let (key, was_in) = match stored.map(|bytes| StoredEnrollment::read(config, &bytes)).transpose()? {
            Some(StoredEnrollment::Enrolled(_, enrollment)) => return Ok(*enrollment),
            Some(StoredEnrollment::Joining { key }) => (decode(&key)?, None),
            Some(StoredEnrollment::Rejoining { key, was_in, .. }) => (decode(&key)?, Some(was_in)),
            None => {
                let key = NodeKey::generate().map_err(EnrollmentError::Identity)?;
                store
                    .set_identity(&encode(&StoredEnrollment::Joining { key: key.encode() }))
                    .map_err(EnrollmentError::Persist)?;
                (key, None)
            }
        };
        let join_request = JoinParams {
            own: config.advertised(),
            key,
            previous_epoch: was_in,
            supported_level: understands,
            role: config.role(),
        };
        let enrollment = Self::enroll(config, secrets, &join_request, on_wait).await?;
        enrollment.persist(config, store)?;
        Ok(enrollment)
    }

    /// Decodes a stored enrollment. Returns `None` if the host is not a member yet.
    ///
    /// # Errors
    /// Fails if the record is unreadable or belongs to another host.
    pub fn decode(config: &Config, stored: &[u8]) -> Result<Option<Self>, EnrollmentError> {
        Ok(match StoredEnrollment::read(config, stored)? {
            StoredEnrollment::Enrolled(_, enrollment) => Some(*enrollment),
            StoredEnrollment::Joining { .. } | StoredEnrollment::Rejoining { .. } => None,
        })
    }

    /// Writes only the key and the cluster to an empty store, so that the node rejoins with that key.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn persist_for_rejoin(&self, store: &mut StateStore) -> Result<(), EnrollmentError> {
        let NodeIdentity { cluster, epoch: was_in, .. } = self.identity;
        let key = self.identity.key().map_err(EnrollmentError::Identity)?.encode();
        store
            .set_identity(&encode(&StoredEnrollment::Rejoining { key, cluster, was_in }))
            .map_err(EnrollmentError::Persist)
    }

    /// Returns the cluster that a stored record is enrolled in or rejoining; `None` if it is joining or unreadable.
    pub fn stored_cluster(stored: &[u8]) -> Option<ClusterId> {
        match postcard::from_bytes(stored).ok()? {
            StoredEnrollment::Enrolled(_, enrollment) => Some(enrollment.identity.cluster),
            StoredEnrollment::Rejoining { cluster, .. } => Some(cluster),
            StoredEnrollment::Joining { .. } => None,
        }
    }

    /// Stores the enrollment durably.
    ///
    /// # Errors
    /// Fails on a disk error.
    pub fn persist(&self, config: &Config, store: &mut StateStore) -> Result<(), EnrollmentError> {
        store.set_identity(&self.encode(config)).map_err(EnrollmentError::Persist)
    }

    /// Encodes the enrollment for the store.
    pub fn encode(&self, config: &Config) -> Vec<u8> {
        encode(&StoredEnrollment::Enrolled(config.name().clone(), Box::new(self.clone())))
    }

    /// Returns this enrollment as a server with the Raft id `raft`.
    #[must_use]
    pub fn promoted(self, raft: RaftId) -> Self {
        Self { raft: Some(raft), last_raft_id: raft, ..self }
    }

    /// Returns this enrollment as a worker, with `members` as the last known servers.
    #[must_use]
    pub fn demoted(self, members: MemberDirectory) -> Self {
        Self { raft: None, members, bootstrap_command: None, ..self }
    }

    /// Decodes a stored enrollment without validation. Returns `None` if it is incomplete or unreadable.
    pub fn decode_unchecked(stored: &[u8]) -> Option<Self> {
        match postcard::from_bytes(stored).ok()? {
            StoredEnrollment::Enrolled(_, enrollment) => Some(*enrollment),
            StoredEnrollment::Joining { .. } | StoredEnrollment::Rejoining { .. } => None,
        }
    }

    async fn enroll(
        config: &Config,
        secrets: Option<&Secrets>,
        join_request: &JoinParams,
        on_wait: impl Fn(String),
    ) -> Result<Self, EnrollmentError> {
        let mut last_reason = String::new();
        loop {
            let (attempt, retry_interval) = match secrets {
                Some(secrets) => (Self::try_with_secret(config, secrets, join_request).await?, SECRET_RETRY_INTERVAL),
                None => (Self::try_with_credential(config, join_request).await, CREDENTIAL_RETRY_INTERVAL),
            };
            let waiting = match attempt {
                ControlFlow::Break(enrollment) => return Ok(enrollment),
                ControlFlow::Continue(waiting) => waiting,
            };
            if waiting != last_reason {
                tracing::warn!(reason = waiting, "this host is not a member yet");
                last_reason.clone_from(&waiting);
            }
            on_wait(waiting);
            tokio::time::sleep(retry_interval).await;
        }
    }

    /// Makes one attempt to join or bootstrap with the cluster secret. Returns the enrollment, or the reason to retry.
    async fn try_with_secret(
        config: &Config,
        secrets: &Secrets,
        join_request: &JoinParams,
    ) -> Result<ControlFlow<Self, String>, EnrollmentError> {
        let responses = probe_servers(config.servers(), secrets, config.name()).await;
        let servers = match decide(&responses).map_err(EnrollmentError::TwoClusters)? {
            BootstrapDecision::Bootstrap if join_request.previous_epoch.is_some() => {
                let reason = "this host is rejoining its cluster, but no reachable server belongs to a cluster";
                return Ok(ControlFlow::Continue(reason.to_owned()));
            }
            BootstrapDecision::Bootstrap => {
                return Self::bootstrap(config, secrets, join_request).map(ControlFlow::Break);
            }
            BootstrapDecision::Wait(reason) => return Ok(ControlFlow::Continue(reason)),
            BootstrapDecision::Join(servers) => servers,
        };
        let mut failures = Vec::new();
        for server in servers {
            match join(&server, secrets, join_request).await {
                Ok(joined) => return Ok(ControlFlow::Break(joined.into())),
                Err(error) => failures.push(blixard_sys::error_chain(&error)),
            }
        }
        Ok(ControlFlow::Continue(failures.join("; ")))
    }

    /// Like [`Self::try_with_secret`], for a host without the secret. It joins through a member and never bootstraps.
    async fn try_with_credential(config: &Config, join_request: &JoinParams) -> ControlFlow<Self, String> {
        let credential = match JoinCredential::read(config) {
            Ok(credential) => credential,
            Err(reason) => return ControlFlow::Continue(reason),
        };
        let mut failures = Vec::new();
        for server in config.servers().iter().filter(|server| server.name != *config.name()) {
            let joined = match &credential {
                JoinCredential::Token(token) => redeem(server, token, join_request).await,
                JoinCredential::Key(key, anchor) => join_declared(server, key, *anchor, join_request).await,
            };
            match joined {
                Ok(joined) => return ControlFlow::Break(joined.into()),
                Err(error) => failures.push(blixard_sys::error_chain(&error)),
            }
        }
        if failures.is_empty() {
            failures.push(
                "a host without the cluster secret must join through a member; list a member in cluster.servers"
                    .to_owned(),
            );
        }
        ControlFlow::Continue(failures.join("; "))
    }

    fn bootstrap(config: &Config, secrets: &Secrets, join_request: &JoinParams) -> Result<Self, EnrollmentError> {
        let JoinParams { own, key, supported_level: understands, role, .. } = join_request;
        let authority = Authority::create(pki::generate_cluster_id()).map_err(EnrollmentError::Bootstrap)?;
        let cluster = authority.cluster();
        let epoch = ClusterEpoch::FIRST;
        let node = NodeId(1);
        let raft = BOOTSTRAP_RAFT_ID;

        let request = key.request().map_err(EnrollmentError::Identity)?;
        let issued = authority.issue_with_own_ca(&request, epoch, node).map_err(EnrollmentError::Bootstrap)?;
        let identity = key.identify(cluster, epoch, node, issued);

        let first = NewNode {
            name: own.name.clone(),
            address: own.address.clone(),
            key: Authority::key_of(&request).map_err(EnrollmentError::Bootstrap)?,
            understands: *understands,
            role: *role,
        };
        let raft = Some(raft);
        let member = Member { name: own.name.clone(), address: own.address.clone(), raft };

        tracing::info!(%cluster, "bootstrapping the cluster");
        Ok(Self {
            identity: identity.map_err(EnrollmentError::Identity)?,
            raft,
            last_raft_id: BOOTSTRAP_RAFT_ID,
            members: MemberDirectory::of([(node, member)]),
            bootstrap_command: Some(Command::Bootstrap {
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
    pub async fn check_cluster(&self, config: &Config, secrets: Option<&Secrets>) -> Result<(), EnrollmentError> {
        // Without the secret, responses cannot be authenticated. Other clusters' certificates are rejected anyway.
        let Some(secrets) = secrets else { return Ok(()) };
        for (server, response) in probe_servers(config.servers(), secrets, config.name()).await {
            match response {
                ProbeResult::Member(found) if found != self.identity.cluster => {
                    return Err(EnrollmentError::OtherCluster {
                        path: config.raft_dir(),
                        own: self.identity.cluster,
                        other: server.to_string(),
                        found,
                    });
                }
                ProbeResult::Failed(error) => {
                    tracing::debug!(peer = %server, error = blixard_sys::error_chain(&error), "cannot query a server");
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// The token or key that a host without the cluster secret joins with.
enum JoinCredential {
    Token(JoinToken),
    Key(HostKey, TrustAnchor),
}

impl JoinCredential {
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

impl From<Joined> for Enrollment {
    fn from(joined: Joined) -> Self {
        let Joined { identity, raft, members } = joined;
        Self { identity, raft, last_raft_id: raft.unwrap_or_default(), members, bootstrap_command: None }
    }
}

fn serialize_members<S: Serializer>(directory: &MemberDirectory, serializer: S) -> Result<S::Ok, S::Error> {
    directory.members().collect::<Vec<_>>().serialize(serializer)
}

fn deserialize_members<'de, D: Deserializer<'de>>(deserializer: D) -> Result<MemberDirectory, D::Error> {
    Vec::<(NodeId, Member)>::deserialize(deserializer).map(MemberDirectory::of)
}

fn encode(stored: &StoredEnrollment) -> Vec<u8> {
    postcard::to_vec(stored).expect("an enrollment is always serializable")
}
