//! The pause of an agent that can't go on from its disk, before it ends: it says why, to everybody who asks for its
//! status.
//!
//! Its unit starts it again as soon as it has ended. Until a person has made room or mended the disk, that would end
//! the same way, after the log was read and a part of it written: hence the pause. The agent sees by itself when there
//! is room again, but not when a disk was mended.

use std::path::Path;
use std::time::Duration;

use blixard_host::inventory;
use sd_notify::NotifyState;
use tokio::sync::{mpsc, watch};
use tonic::service::Routes;

use super::{Told, notify, stopped, watchdog};
use crate::api::{self, Stage};

/// How long the agent says why it has stopped, unless it is told to end or there is room again.
const PAUSE: Duration = Duration::from_secs(30);
/// How often it looks whether there is room.
const LOOK: Duration = Duration::from_millis(200);
/// Free space that counts as room: enough for a start, which writes the log's newest segment anew, and for a checkpoint
/// that takes in no snapshot.
const ROOM_BYTES: u64 = 16 << 20;

/// Returns after the pause, or as soon as the agent is told to stop, or the disk of `dir` has room that it lacked.
pub async fn pause(run_dir: &Path, dir: &Path, reason: String, told: &mut mpsc::Receiver<Told>) {
    notify(&[NotifyState::Status(&reason)]);
    let _fed = watchdog::start();
    let (_stage, stages) = watch::channel(Stage::Broken(reason));
    let answer = async {
        let served = match api::listen(&run_dir.join("api.sock")) {
            Ok(socket) => {
                api::serve(
                    socket,
                    Routes::new(api::Front::new(api::Service::new(stages, None))),
                    std::future::pending(),
                )
                .await
            }
            Err(error) => Err(error),
        };
        if let Err(error) = served {
            tracing::warn!(
                error = blixard_sys::error_chain(&error),
                "cannot answer requests with the reason why this agent has stopped"
            );
        }
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = stopped(told) => {}
        () = tokio::time::sleep(PAUSE) => {}
        () = room(dir) => tracing::info!("the disk has room again: the agent ends, and systemd starts it again"),
        () = answer => {}
    }
}

/// Returns once the disk of `dir` has room that it lacked.
async fn room(dir: &Path) {
    let (mut room, mut looks) = (Room::default(), tokio::time::interval(LOOK));
    loop {
        looks.tick().await;
        if room.is_back(inventory::free_bytes(dir).ok()) {
            return;
        }
    }
}

/// Whether a disk has lacked room since the pause began.
#[derive(Default)]
struct Room {
    lacked: bool,
}

impl Room {
    /// Whether there is room after it was lacking; `free_bytes` is nothing where that can't be told.
    ///
    /// A disk that has had room all the time has another fault, and this returns false.
    fn is_back(&mut self, free_bytes: Option<u64>) -> bool {
        let has_room = free_bytes.is_some_and(|free| free >= ROOM_BYTES);
        self.lacked |= free_bytes.is_some() && !has_room;
        self.lacked && has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first of these looks at which the pause is over.
    fn over(looks: &[Option<u64>]) -> Option<usize> {
        let mut room = Room::default();
        looks.iter().position(|free_bytes| room.is_back(*free_bytes))
    }

    #[test]
    fn room_that_was_lacking_ends_the_pause() {
        assert_eq!(over(&[Some(0), Some(ROOM_BYTES - 1), None, Some(ROOM_BYTES)]), Some(3));
        assert_eq!(over(&[Some(ROOM_BYTES), Some(0), Some(u64::MAX)]), Some(2));
    }

    #[test]
    fn a_disk_that_never_lacked_room_or_that_nobody_can_size_does_not() {
        assert_eq!(over(&[Some(ROOM_BYTES), Some(u64::MAX), Some(ROOM_BYTES)]), None);
        assert_eq!(over(&[None, Some(ROOM_BYTES), None, Some(ROOM_BYTES)]), None);
        assert_eq!(over(&[None, None]), None);
    }
}
