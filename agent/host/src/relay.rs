//! The interface of this host's relay: its files in the run directory, and its control socket.
//!
//! The relay outlives upgrades, so either side may be the older one. New fields need defaults.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::time::Duration;

use blixard_model::migration;
use blixard_model::replication::{CopyReport, ReplicationOrder, ReplicationOrders};
use blixard_model::types::{Attempt, Hash, InstanceId};
use serde::{Deserialize, Serialize};

use crate::run_dir::{self, FileError, RunDir};
use crate::runner::script::qemu::StartMode;

/// How long a start waits for the cluster to record a copy as out of sync.
const DIVERGE_TIMEOUT: Duration = Duration::from_secs(10);
/// The relay reports the progress of a verification every second.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The agent's orders to the relay.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct OrdersFile {
    /// Identifies the current boot of the host.
    pub boot: Hash,
    pub orders: ReplicationOrders,
    #[serde(default)]
    pub migrations: migration::MigrationOrders,
}

/// What the relay is doing for one instance.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of its own for older agents, which ignore it")]
pub struct ReplicationStatus {
    /// The report that the agent should propose.
    pub report: Option<(Attempt, CopyReport)>,
    /// The primary's resync in progress.
    pub progress: Option<ReplicationProgress>,
    /// The volume data that the current or last resync has sent.
    pub sent_bytes: u64,
    /// Whether the guest's writes wait, because neither the standby nor a quorum responds.
    pub writes_wait: bool,
    /// The last error, with a hint on a line of its own. It stays until the copy is in sync.
    pub error: Option<String>,
    /// Which of the primary's images is missing, shortened or replaced.
    pub damage: Option<String>,
    /// Whether the standby's older copy may lack some of its last writes.
    pub is_unclean: bool,
    /// Whether [`CopyReport::Reopen`] would do instead of the `report`, which then is one that every agent can parse.
    pub may_reopen: bool,
    /// Always true. Without it, an agent of release 0.5.0 takes the relay for an older one.
    pub serves_successors: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct ReplicationProgress {
    /// The bytes that have yet to be compared or sent.
    pub remaining_bytes: u64,
    /// The size of all volumes.
    pub total_bytes: u64,
}

/// The first line of a connection to the control socket.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ControlRequest {
    /// From here on, the client sends a byte after it has changed the orders, and the relay after any [`ReplicationStatus`] has
    /// changed.
    Watch,
    /// Responds once the instance's volumes may change without their copy.
    Diverge(InstanceId),
    /// Compares the instance's volumes with their copy. Closing the connection cancels the comparison.
    Verify(InstanceId),
    /// From a launcher that can start QEMU paused. [`ControlResponse::StartPaused`] promises that the relay resumes the guest,
    /// and [`ControlResponse::Done`] is as for `Diverge`.
    Start(InstanceId),
    /// Responds once the note of the instance's volumes precedes all further writes on their way to the standby. A relay
    /// of release 0.5.0 closes the connection.
    SendNote(InstanceId),
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ControlResponse {
    Done,
    Progress(ReplicationProgress),
    Verified(Comparison),
    Failed(String),
    StartPaused,
}

/// The result of comparing volumes with their copy. If they differ, the standby sets the copy aside and gets a new one.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Comparison {
    pub total_bytes: u64,
    pub differing_bytes: u64,
    pub differing_images: BTreeSet<String>,
    /// The bytes that could not be compared, because the guest kept writing them.
    pub busy_bytes: u64,
}

#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error(transparent)]
    Orders(FileError),
    #[error("cannot reach the relay\nhint: see `journalctl --unit blixard-relay.service`")]
    Unreachable(#[source] io::Error),
    #[error(
        "the cluster has not recorded its copy as out of sync, or the relay does not respond\n\
         hint: check that the cluster has a quorum; if it has, restart blixard-relay.service"
    )]
    NotRecorded,
    #[error("{0}")]
    Failed(String),
}

impl RunDir {
    pub(crate) fn relay(&self) -> PathBuf {
        self.path().join("relay")
    }
    pub fn relay_socket(&self) -> PathBuf {
        self.path().join("relay.sock")
    }
    /// Holds an [`OrdersFile`], once the agent is up to date.
    pub fn relay_orders(&self) -> PathBuf {
        self.relay().join("orders.json")
    }
    /// Holds the host's current certificates and its key.
    pub fn relay_identity(&self) -> PathBuf {
        self.relay().join("identity.json")
    }
    /// Holds a [`ReplicationStatus`].
    pub fn relay_status(&self, instance: &InstanceId) -> PathBuf {
        self.relay().join(format!("status/{instance}.json"))
    }
    /// Holds what a primary must remember across restarts of the relay.
    pub fn relay_primary(&self, instance: &InstanceId) -> PathBuf {
        self.relay().join(format!("primary/{instance}.json"))
    }
    /// Holds the mirrors of a hypervisor that waits for a guest, until its copy is installed.
    pub fn relay_arrival(&self, instance: &InstanceId) -> PathBuf {
        self.relay().join(format!("arrivals/{instance}.json"))
    }
    /// Returns the instances that have a [`Self::relay_primary`] file.
    pub fn relay_primaries(&self) -> Vec<InstanceId> {
        self.relay_instances("primary")
    }

    fn relay_instances(&self, directory: &str) -> Vec<InstanceId> {
        let entries = fs::read_dir(self.relay().join(directory)).into_iter().flatten().flatten();
        entries.filter_map(|entry| run_dir::owner(entry.file_name().to_str()?)).collect()
    }
}

/// Returns the status of each instance that the relay works on.
pub fn statuses(run_dir: &RunDir) -> BTreeMap<InstanceId, ReplicationStatus> {
    let read = |id: InstanceId| run_dir::read(&run_dir.relay_status(&id)).ok().flatten().map(|status| (id, status));
    run_dir.relay_instances("status").into_iter().filter_map(read).collect()
}

/// Returns once an instance's volumes may change without their standby's copy, which is at once if they have none.
///
/// # Errors
/// See [`RelayError`].
pub fn diverge(run_dir: &RunDir, instance: &InstanceId) -> Result<(), RelayError> {
    if is_primary(run_dir, instance)? {
        call(run_dir, &ControlRequest::Diverge(instance.clone())).map(drop)
    } else {
        Ok(())
    }
}

/// Like [`diverge`], for a hypervisor that can start paused. Its copy then stays in sync.
///
/// # Errors
/// See [`RelayError`].
pub fn start(run_dir: &RunDir, instance: &InstanceId) -> Result<StartMode, RelayError> {
    if !is_primary(run_dir, instance)? {
        return Ok(StartMode::Running);
    }
    match call(run_dir, &ControlRequest::Start(instance.clone())) {
        Err(RelayError::Unreachable(_)) => diverge(run_dir, instance).map(|()| StartMode::Running),
        result => result,
    }
}

/// Returns once no further write can reach an instance's standby before the current note of its volumes.
///
/// # Errors
/// See [`RelayError`].
pub fn send_note(run_dir: &RunDir, instance: &InstanceId) -> Result<(), RelayError> {
    if !is_primary(run_dir, instance)? {
        return Ok(());
    }
    call(run_dir, &ControlRequest::SendNote(instance.clone())).map(drop)
}

/// Returns whether the orders make this host the primary of `instance`.
///
/// # Errors
/// `ReplicationOrders`.
pub fn is_primary(run_dir: &RunDir, instance: &InstanceId) -> Result<bool, RelayError> {
    let file = run_dir::read::<OrdersFile>(&run_dir.relay_orders()).map_err(RelayError::Orders)?;
    Ok(matches!(file.as_ref().and_then(|file| file.orders.get(instance)), Some(ReplicationOrder::Primary(_))))
}

fn call(run_dir: &RunDir, request: &ControlRequest) -> Result<StartMode, RelayError> {
    match receive(&mut send(run_dir, request, DIVERGE_TIMEOUT)?) {
        Ok(ControlResponse::Done) => Ok(StartMode::Running),
        Ok(ControlResponse::StartPaused) => Ok(StartMode::Paused),
        Ok(ControlResponse::Failed(why)) => Err(RelayError::Failed(why)),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(RelayError::Unreachable(error)),
        _ => Err(RelayError::NotRecorded),
    }
}

/// Compares an instance's volumes on this host with their copy. Returns `None` once `on_progress` returns false.
///
/// # Errors
/// `Failed` if the copy is not in sync, or does not stay so; `Unreachable`.
pub fn verify(
    run_dir: &RunDir,
    instance: &InstanceId,
    mut on_progress: impl FnMut(ReplicationProgress) -> bool,
) -> Result<Option<Comparison>, RelayError> {
    let mut responses = send(run_dir, &ControlRequest::Verify(instance.clone()), PROGRESS_TIMEOUT)?;
    loop {
        match receive(&mut responses).map_err(RelayError::Unreachable)? {
            ControlResponse::Verified(comparison) => return Ok(Some(comparison)),
            ControlResponse::Failed(why) => return Err(RelayError::Failed(why)),
            ControlResponse::Progress(progress) if !on_progress(progress) => return Ok(None),
            ControlResponse::Progress(_) | ControlResponse::Done | ControlResponse::StartPaused => {}
        }
    }
}

/// Writes a request or a response.
///
/// # Errors
/// Returns the socket's error.
pub fn write_line(mut socket: &UnixStream, message: &impl Serialize) -> io::Result<()> {
    socket.write_all((serde_json::to_string(message)? + "\n").as_bytes())
}

fn send(run_dir: &RunDir, request: &ControlRequest, timeout: Duration) -> Result<BufReader<UnixStream>, RelayError> {
    let attempt = || {
        let socket = UnixStream::connect(run_dir.relay_socket())?;
        socket.set_read_timeout(Some(timeout))?;
        write_line(&socket, request).map(|()| BufReader::new(socket))
    };
    attempt().map_err(RelayError::Unreachable)
}

fn receive(responses: &mut BufReader<UnixStream>) -> io::Result<ControlResponse> {
    let mut line = String::new();
    responses.read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
