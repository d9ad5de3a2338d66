//! Offline recovery: restarts a cluster on this host from a surviving server's data or from a backup.
//!
//! `blixard cluster recover` replays the survivor's whole WAL, including its uncommitted tail, and starts the next
//! cluster epoch, which no log entry can do; see [`State::begin_epoch`]. It writes a WAL and a store with that state at
//! the next index, in an unused term, with a new Raft id as the only voter. `blixard restore` does the same with the
//! rows of a backup, on a host that is not a member.
//!
//! The new data is written next to the old data, and the directories are then swapped atomically. A crash leaves one
//! or the other.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use blixard_cluster::pki::{self, Authority, AuthorityError, IdentityError, NodeKey, SecretError, Secrets};
use blixard_cluster::server::{NodeError, directory_of, now};
use blixard_cluster::store::{BackupFileError, BackupHeader, StateStore, StoreError, open_files, read_backup};
use blixard_cluster::wal::{Wal, WalError};
use blixard_core::driver::{LogPosition, LogStore as _, Recovered};
use blixard_core::state::{BeginEpochError, EpochOrigin, InitialNode, RowError, State, StateLoader, StateTable};
use blixard_host::volumes::{VolumeDir, VolumesError};
use blixard_model::command::{LogEntry, NewNode};
use blixard_model::format::Unreadable;
use blixard_model::types::{ClusterEpoch, ClusterId, Level, NodeId, NodeName, NodeRole, RaftId, Term};
use blixard_sys::{durable, ignore_missing};
use rustix::fs::{CWD, RenameFlags};

use super::data::{self, Data, ServerData};
use super::{AgentError, make_dir, secrets};
use crate::config::Config;
use crate::enrollment::{Enrollment, EnrollmentError};

/// Why a recovery or restore failed. The host's data is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum RecoveryError {
    #[error(
        "no cluster data found in {path}\nhint: check node.data_dir, and run this command on a server of the cluster"
    )]
    Uninitialised { path: PathBuf },
    #[error("this host is not a server, so it has no copy of the cluster state\nhint: run this command on a server")]
    NotAServer,
    #[error(transparent)]
    Open(AgentError),
    #[error("this command needs the cluster secret\nhint: pass a file that contains the secret with --secret-file")]
    Secret(#[source] SecretError),
    #[error("cannot read this host's identity")]
    Enrollment(#[source] EnrollmentError),
    #[error(
        "this host is configured without the cluster secret\n\
         hint: pass a file that contains the secret with --secret-file"
    )]
    NoSecret,
    #[error("cannot issue this host's certificate with the cluster secret")]
    Issue(#[source] AuthorityError),
    #[error("cannot create this host's identity")]
    Identity(#[source] IdentityError),
    #[error("cannot read log entry {index}")]
    Decode { index: u64, source: Unreadable },
    #[error(
        "cannot restore a backup on this host: {path} already contains cluster data\n\
         hint: move that directory away, or restore on another host"
    )]
    AlreadyInitialised { path: PathBuf },
    #[error(
        "cannot restore a backup on a worker: this host would be the only server of the restored cluster\n\
         hint: restore on another host, or set node.role to auto"
    )]
    Worker,
    #[error("cannot use the backup {path}")]
    Backup { path: PathBuf, source: BackupFileError },
    #[error(transparent)]
    SavedFiles(SecretError),
    #[error("cannot load the state from the backup {path}")]
    Rows { path: PathBuf, source: RowError },
    #[error(transparent)]
    Unfit(NodeError),
    #[error(transparent)]
    Begin(BeginEpochError),
    #[error(
        "{path} already exists: it contains this host's data from an earlier epoch, or was left by an interrupted \
         attempt\n\
         hint: move it away"
    )]
    ArchiveExists { path: PathBuf },
    #[error("cannot tell whether this host has newer volumes\nhint: repair their disk, or unmount it if they are lost")]
    Volumes(#[source] VolumesError),
    #[error("cannot write the new Raft log")]
    WriteWal(#[source] WalError),
    #[error("cannot write the new store")]
    WriteStore(#[source] StoreError),
    #[error("cannot create the new data in {path}\nhint: check that the disk is healthy and has free space")]
    Write { path: PathBuf, source: io::Error },
    #[error(
        "cannot replace the old data with {path}\n\
         hint: the file system must support exchanging two directories atomically"
    )]
    Exchange { path: PathBuf, source: io::Error },
}

/// A surviving server's data, validated for recovery. No agent can start on this host while this value exists.
pub struct Survivor {
    config: Config,
    dir: PathBuf,
    /// Held open so that no agent can lock them.
    _files: (Wal, StateStore),
    recovered: Recovered,
    enrollment: Enrollment,
    raft: RaftId,
    /// The state with the whole WAL applied.
    state: State,
    authority: Authority,
}

/// Loads and validates this host's data for recovery. `understands` is the newest feature level of this agent.
///
/// # Errors
/// Fails if an agent is running, or if the data is unsuitable for recovery.
pub fn load_survivor(config: Config, understands: Level) -> Result<Survivor, RecoveryError> {
    let secrets = read_secrets(&config)?;
    let (Data { dir, store, replica, .. }, enrollment) = open(&config)?;
    let (replica, raft) = replica.zip(enrollment.raft).ok_or(RecoveryError::NotAServer)?;
    let ServerData { wal: log, recovered, mut state } = replica;
    for (LogPosition { index, term }, command) in recovered.unapplied() {
        let entry = LogEntry::decode(command).map_err(|source| RecoveryError::Decode { index, source })?;
        state.apply(index, Term(term), &entry);
    }
    if let Some(level) = state.level().filter(|level| *level > understands) {
        return Err(RecoveryError::Unfit(NodeError::TooOld { level, understands }));
    }
    if let Some(diverged) = state.divergence(enrollment.identity.node) {
        return Err(RecoveryError::Unfit(NodeError::Diverged(diverged)));
    }
    let cluster = state.cluster().ok_or_else(|| RecoveryError::Uninitialised { path: dir.clone() })?;
    let authority = Authority::unseal(&cluster.sealed_ca_key, &secrets).map_err(RecoveryError::Issue)?;
    Ok(Survivor { config, dir, _files: (log, store), recovered, enrollment, raft, state, authority })
}

impl Survivor {
    pub fn cluster(&self) -> ClusterId {
        self.enrollment.identity.cluster
    }

    pub fn node(&self) -> NodeId {
        self.enrollment.identity.node
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the index of the last log entry and the number of entries not known to be committed.
    pub fn entries(&self) -> (u64, u64) {
        let restarted = self.recovered.force_new_group(self.raft);
        (restarted.applied - 1, self.recovered.uncommitted())
    }

    /// Returns the directory that holds the old data after recovery.
    pub fn archive_dir(&self) -> PathBuf {
        kept(&self.dir, self.enrollment.identity.epoch)
    }

    /// Turns the data into a single-node cluster and returns the new epoch.
    ///
    /// # Errors
    /// On failure, this host's data is unchanged.
    pub fn recover(mut self) -> Result<ClusterEpoch, RecoveryError> {
        let kept = self.archive_dir();
        let begun =
            self.state.begin_epoch(EpochOrigin::Recovered, InitialNode::Survivor(self.node()), random_tag(), now());
        let (node, raft) = begun.map_err(RecoveryError::Begin)?;
        adopt_volumes(&mut self.state, &self.config, node)?;
        let key = self.enrollment.identity.key().map_err(RecoveryError::Identity)?;
        let Self { config, dir, recovered, state, authority, .. } = &self;
        let enrollment = first_enrollment(state, authority, &key, node, raft)?;
        let begun = EpochData { state, enrollment: &enrollment, recovered: recovered.force_new_group(raft) };
        replace_data(config, dir, &kept, |log, store| begun.write(config, log, store))?;
        Ok(enrollment.identity.epoch)
    }
}

/// A backup, validated for a restore on this host. No agent can start on this host while this value exists.
pub struct Restorable {
    config: Config,
    data: Data,
    head: BackupHeader,
    state: State,
    authority: Authority,
}

/// Loads and validates a backup for this host, which must be uninitialised.
///
/// # Errors
/// Fails if this host is a cluster member or is configured as a worker, or if the backup is incomplete, was written by
/// a newer agent, or requires a different secret.
pub fn load_backup(file: &Path, config: Config, understands: Level) -> Result<Restorable, RecoveryError> {
    if config.role() == NodeRole::Worker {
        return Err(RecoveryError::Worker);
    }
    let secrets = read_secrets(&config)?;

    let dir = config.raft_dir();
    make_dir(&config.node.data_dir, 0o755).map_err(RecoveryError::Open)?;
    make_dir(&dir, 0o700).map_err(RecoveryError::Open)?;
    let data = Data::open(dir).map_err(RecoveryError::Open)?;
    if data.enrollment.as_deref().and_then(Enrollment::stored_cluster).is_some() {
        return Err(RecoveryError::AlreadyInitialised { path: data.dir });
    }

    let (head, state) = read_state(file, understands, &secrets)?;
    let cluster = state.cluster().ok_or(RecoveryError::Begin(BeginEpochError::NoCluster))?;
    let authority = Authority::unseal(&cluster.sealed_ca_key, &secrets).map_err(RecoveryError::Issue)?;
    Ok(Restorable { config, data, head, state, authority })
}

/// Returns the header of a backup and the state in it. `understands` is the newest feature level of this agent.
fn read_state(file: &Path, understands: Level, secrets: &Secrets) -> Result<(BackupHeader, State), RecoveryError> {
    let mut loader = StateLoader::default();
    let mut level = Level::default();
    let mut files = Vec::new();
    let take = |(table, key, value): (StateTable, &[u8], &[u8])| match table {
        StateTable::Files => files.push((key.to_vec(), value.to_vec())),
        _ => loader.extend([(table, key, value)]),
    };
    let read = read_backup(open_backup(file)?, |head| level = head.level, take);

    // The level is checked first, because it may be the reason why the rest of the backup is unreadable.
    if level > understands {
        return Err(RecoveryError::Unfit(NodeError::TooOld { level, understands }));
    }
    let head = read.map_err(|source| RecoveryError::Backup { path: file.to_owned(), source })?;

    for (key, value) in files {
        if let Some(value) = open_files(level, &value, secrets).map_err(RecoveryError::SavedFiles)? {
            loader.extend([(StateTable::Files, &key[..], &value[..])]);
        }
    }
    let state = loader.finish().map_err(|source| RecoveryError::Rows { path: file.to_owned(), source })?;
    Ok((head, state))
}

/// What an intact backup contains.
#[derive(Debug)]
pub struct BackupSummary {
    pub head: BackupHeader,
    /// Whether its server has left out the saved files, because it had no cluster secret to encrypt them with.
    pub lacks_saved_files: bool,
}

/// Reads a whole backup and describes it.
///
/// # Errors
/// Fails if the backup is unreadable or incomplete.
pub fn verify(file: &Path) -> Result<BackupSummary, RecoveryError> {
    let mut lacks_saved_files = false;
    let take = |(table, _, value): (StateTable, &[u8], &[u8])| {
        lacks_saved_files |= table == StateTable::Files && value.is_empty();
    };
    let read = read_backup(open_backup(file)?, |_| (), take);
    let head = read.map_err(|source| RecoveryError::Backup { path: file.to_owned(), source })?;
    Ok(BackupSummary { head, lacks_saved_files })
}

fn open_backup(file: &Path) -> Result<io::BufReader<File>, RecoveryError> {
    let failed = |source| RecoveryError::Backup { path: file.to_owned(), source: BackupFileError::Read(source) };
    Ok(io::BufReader::new(File::open(file).map_err(failed)?))
}

impl Restorable {
    pub fn head(&self) -> &BackupHeader {
        &self.head
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    pub fn cluster(&self) -> ClusterId {
        self.authority.cluster()
    }

    /// Returns this host's name.
    pub fn name(&self) -> &NodeName {
        self.config.name()
    }

    /// Restores the backup as a single-node cluster and returns the new epoch. If `replaces` is set, a member with this
    /// host's name is treated as dead.
    ///
    /// # Errors
    /// On failure, this host stays uninitialised.
    pub fn restore(mut self, replaces: bool) -> Result<ClusterEpoch, RecoveryError> {
        let key = NodeKey::generate().map_err(RecoveryError::Identity)?;
        let request = key.request().map_err(RecoveryError::Identity)?;
        let own = self.config.advertised();
        let host = NewNode {
            name: own.name.clone(),
            address: own.address.clone(),
            key: Authority::key_of(&request).map_err(RecoveryError::Issue)?,
            understands: Level::NEWEST,
            role: self.config.role(),
        };

        let beginner = InitialNode::Newcomer { host: &host, replaces };
        let (node, raft) = self
            .state
            .begin_epoch(EpochOrigin::Restored, beginner, random_tag(), now())
            .map_err(RecoveryError::Begin)?;
        adopt_volumes(&mut self.state, &self.config, node)?;

        let Self { config, data, head, state, authority } = &self;
        let enrollment = first_enrollment(state, authority, &key, node, raft)?;
        let recovered = Recovered { base: head.position, ..Recovered::default() }.force_new_group(raft);

        let blank = data.dir.with_extension("blank");
        let begun = EpochData { state, enrollment: &enrollment, recovered };
        replace_data(config, &data.dir, &blank, |log, store| begun.write(config, log, store))?;
        fs::remove_dir_all(&blank).map_err(|source| RecoveryError::Write { path: blank, source })?;
        Ok(enrollment.identity.epoch)
    }
}

/// Lets the new epoch use the volumes on this host that are newer than those in its state.
fn adopt_volumes(state: &mut State, config: &Config, node: NodeId) -> Result<(), RecoveryError> {
    let found = VolumeDir::new(&config.node.data_dir).generations().map_err(RecoveryError::Volumes)?;
    state.adopt_initial_volumes(node, &found, now());
    Ok(())
}

/// The initial data of a node in a new epoch.
struct EpochData<'a> {
    state: &'a State,
    enrollment: &'a Enrollment,
    recovered: Recovered,
}

impl EpochData<'_> {
    fn write(&self, config: &Config, log: &mut Wal, store: &mut StateStore) -> Result<(), RecoveryError> {
        let Self { state, enrollment, recovered } = self;
        log.restart(recovered.base, &recovered.hard_state).map_err(RecoveryError::WriteWal)?;
        enrollment.persist(config, store).map_err(RecoveryError::Enrollment)?;
        let committed = store.commit(&state.all_rows(), &recovered.checkpoint(), recovered.commit());
        committed.map_err(RecoveryError::WriteStore)
    }
}

/// Archives this host's cluster data, so that its agent rejoins as the same node. Returns the archive's path.
///
/// # Errors
/// Fails if an agent is running, or if this host is not a cluster member.
pub fn rejoin(config: &Config) -> Result<PathBuf, RecoveryError> {
    let (data, enrollment) = open(config)?;
    let kept = kept(&data.dir, enrollment.identity.epoch);
    replace_data(config, &data.dir, &kept, |_, store| {
        enrollment.persist_for_rejoin(store).map_err(RecoveryError::Enrollment)
    })?;
    Ok(kept)
}

/// Opens the data and enrollment of a cluster member.
fn open(config: &Config) -> Result<(Data, Enrollment), RecoveryError> {
    let dir = config.raft_dir();
    let blank = || RecoveryError::Uninitialised { path: dir.clone() };
    if !dir.join(data::STORE).exists() {
        return Err(blank());
    }
    let data = Data::open(dir.clone()).map_err(RecoveryError::Open)?;
    let enrollment = data
        .enrollment
        .as_ref()
        .map(|kept| Enrollment::decode(config, kept))
        .transpose()
        .map_err(RecoveryError::Enrollment)?;
    Ok((data, enrollment.flatten().ok_or_else(blank)?))
}

fn read_secrets(config: &Config) -> Result<Secrets, RecoveryError> {
    secrets(config).map_err(RecoveryError::Secret)?.ok_or(RecoveryError::NoSecret)
}

fn random_tag() -> u32 {
    u32::from_be_bytes(pki::random())
}

/// Creates the enrollment of the first node of the state's epoch.
fn first_enrollment(
    state: &State,
    authority: &Authority,
    key: &NodeKey,
    node: NodeId,
    raft: RaftId,
) -> Result<Enrollment, RecoveryError> {
    let epoch = state.cluster().expect("the new epoch has begun").epoch;
    let request = key.request().map_err(RecoveryError::Identity)?;
    let issued = authority.issue_with_own_ca(&request, epoch, node).map_err(RecoveryError::Issue)?;
    let identity = key.identify(authority.cluster(), epoch, node, issued).map_err(RecoveryError::Identity)?;
    Ok(Enrollment {
        identity,
        raft: Some(raft),
        last_raft_id: raft,
        members: directory_of(state),
        bootstrap_command: None,
    })
}

/// Replaces `dir` with new data and moves the old data to `kept`. `fill` receives an empty WAL and an empty store.
fn replace_data(
    config: &Config,
    dir: &Path,
    kept: &Path,
    fill: impl FnOnce(&mut Wal, &mut StateStore) -> Result<(), RecoveryError>,
) -> Result<(), RecoveryError> {
    if kept.exists() {
        return Err(RecoveryError::ArchiveExists { path: kept.to_owned() });
    }

    let unfinished = dir.with_extension("unfinished");
    let failed = |source| RecoveryError::Write { path: unfinished.clone(), source };
    ignore_missing(fs::remove_dir_all(&unfinished)).map_err(failed)?;
    make_dir(&unfinished, 0o700).map_err(RecoveryError::Open)?;

    // Both stay locked until the swap is complete, so that no agent opens the data meanwhile.
    let (mut log, _) = Wal::open(&unfinished.join(data::WAL)).map_err(RecoveryError::WriteWal)?;
    let mut store = StateStore::create(&unfinished.join(data::STORE)).map_err(RecoveryError::WriteStore)?;
    fill(&mut log, &mut store)?;
    durable::sync_directory(&unfinished).map_err(failed)?;

    // Move the new data to the archive's path, so that a single exchange completes the swap.
    fs::rename(&unfinished, kept).map_err(failed)?;
    if let Err(source) = exchange(&config.node.data_dir, kept, dir) {
        // A leftover directory would block the next attempt.
        let _ = fs::remove_dir_all(kept);
        return Err(RecoveryError::Exchange { path: kept.to_owned(), source });
    }
    durable::sync_directory(&config.node.data_dir).map_err(failed)
}

/// Syncs `parent`, and then atomically exchanges two of its directories.
fn exchange(parent: &Path, first: &Path, second: &Path) -> io::Result<()> {
    durable::sync_directory(parent)?;
    rustix::fs::renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE)?;
    Ok(())
}

/// Returns the archive directory for the data of a past epoch.
fn kept(dir: &Path, epoch: ClusterEpoch) -> PathBuf {
    dir.with_extension(format!("epoch-{}", epoch.number))
}
