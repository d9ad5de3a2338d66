//! Prepares the role of a host whose copy becomes the volumes, so that it accounts for every write from the first.
//!
//! The target of a live migration mirrors its hypervisor before the guest arrives, which adds nothing to the pause. The
//! guest's first writes wait in the NBD socket until the copy is installed and the primary's role has begun.

use std::path::Path;
use std::time::Duration;
use std::{fs, io, thread};

use blixard_host::run_dir::{self, FileError};
use blixard_model::replication::Guard;
use blixard_model::types::{Attempt, Generation, InstanceId};
use serde::{Deserialize, Serialize};

use super::guest::{ChangeTracking, Mirrors};
use super::nbd::NbdServer;
use super::source::{ImageStamp, Surveyor};
use super::{Primary, Stored};
use crate::mailbox::wait;
use crate::qemu::{Activity, MirrorError};
use crate::service::{Shared, lock};
use crate::wire::ImageSpec;
use crate::worker::Worker;

const ATTACH_POLL_INTERVAL: Duration = Duration::from_millis(5);

#[derive(Debug, thiserror::Error)]
pub enum ArrivalError {
    #[error("cannot listen for QEMU's writes")]
    Listen(#[source] io::Error),
    #[error(transparent)]
    Mirror(#[from] MirrorError),
    #[error(transparent)]
    Record(#[from] FileError),
}

/// The mirrors of a hypervisor that has the copy of `attempt`.
#[derive(Serialize, Deserialize)]
struct Arrival {
    attempt: Attempt,
    mirrors: Mirrors,
}

/// Mirrors the hypervisor `pid`, which waits for a guest with the copy of `attempt`. Some jobs may remain after an error.
pub fn mirror(shared: &Shared, instance: &InstanceId, pid: i32, attempt: Attempt) -> Result<(), ArrivalError> {
    let settings = &shared.settings;
    let images = list(&settings.volumes.standby_images(instance)).map_err(ArrivalError::Listen)?;
    let sizes: Vec<_> = images.iter().map(|image| (image.name.clone(), image.bytes)).collect();
    let directory = settings.volumes.path(&instance.to_string());
    let mut server = NbdServer::bind(&directory, &settings.owner, images.clone()).map_err(ArrivalError::Listen)?;
    let active = thread::scope(|scope| {
        let attaching = scope.spawn(|| settings.hypervisors.attach(instance, pid, &sizes));
        while !attaching.is_finished() {
            wait(&mut server.poll_fds(false).collect::<Vec<_>>(), ATTACH_POLL_INTERVAL);
            server.accept();
        }
        attaching.join().expect("attaching does not panic")
    })?;
    let mirrors = Mirrors { active: Some(active), ..Mirrors::new(pid, images) };
    run_dir::write(&settings.run_dir.relay_arrival(instance), &Arrival { attempt, mirrors })?;
    lock(&shared.arrivals).insert(instance.clone(), server);
    Ok(())
}

/// Forgets the mirrors of a migration that has ended.
pub fn forget(shared: &Shared, instance: &InstanceId) -> Result<(), FileError> {
    lock(&shared.arrivals).remove(instance);
    run_dir::remove(&shared.settings.run_dir.relay_arrival(instance))
}

fn list(directory: &Path) -> io::Result<Vec<ImageSpec>> {
    let mut images = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        images
            .push(ImageSpec { name: entry.file_name().to_string_lossy().into_owned(), bytes: entry.metadata()?.len() });
    }
    images.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(images)
}

/// Stores the state with which the primary's role begins, now that the copy of `attempt` is installed as the volumes of
/// generation `since`. Its guarantee passes to an attempt that continues that one.
pub fn record_installation(worker: &Worker, attempt: Attempt, since: Generation) -> Result<(), FileError> {
    let settings = worker.settings();
    let path = settings.run_dir.relay_primary(&worker.instance);
    if run_dir::read::<Stored>(&path)?.is_some_and(|stored| stored.since == since) {
        return Ok(());
    }
    let directory = settings.volumes.path(&worker.instance.to_string());
    let stamp = Surveyor::default()
        .survey(&settings.volumes, &worker.instance, since)
        .and_then(|note| ImageStamp::of(&directory, &note))
        .ok();
    let mut stored = Stored::new(since, Guard::Held(attempt));
    let arrival = run_dir::read::<Arrival>(&settings.run_dir.relay_arrival(&worker.instance))?;
    match (arrival.filter(|arrival| arrival.attempt == attempt), worker.activity()) {
        (Some(Arrival { mirrors, .. }), Activity::Qemu(pid)) if mirrors.pid == pid => {
            stored.mirrors = Some(Mirrors { stamp, ..mirrors });
        }
        // This guest may be writing without a mirror.
        (_, Activity::Qemu(_)) => {}
        _ => stored.stamp = stamp,
    }
    run_dir::write(&path, &stored)
}

impl Primary<'_> {
    /// Takes over what this process knows about a copy that it has just installed.
    pub(super) fn take_over(&mut self) {
        if self.state.mirrors.is_none() {
            if !self.replicas.is_empty() && self.worker.has_handoff() && self.worker.activity() == Activity::Idle {
                // The next resync or start reports an error.
                _ = self.reopen(ChangeTracking::Stopped);
            }
            return;
        }
        let Some(server) = lock(&self.worker.shared.arrivals).remove(&self.worker.instance) else { return };
        self.guest.server = Some(server);
        // The images have changed since the handoff, but only by writes that are still in the socket.
        let handoff = self.worker.replace_handoff(None);
        self.open_mirrored_images();
        match self.replicas.first_mut().zip(handoff) {
            Some((replica, handoff)) => replica.inherit(&handoff),
            None => self.mark_all_dirty(),
        }
    }
}
