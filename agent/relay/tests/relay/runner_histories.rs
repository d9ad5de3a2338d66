//! The history of the volumes' runners, which a copy must have before any write of a new runner.

use std::{fs, thread};

use blixard_host::relay::send_note;
use blixard_host::volumes::note::Note;
use blixard_model::replication::{CopyMode, CopyState};
use blixard_model::runner_history::{ChoiceNumber, DataPlace, RunnerChoice, RunnerHistory};

use crate::cluster::Cluster;
use crate::guest::Change;
use crate::{instance, pattern};

impl Cluster {
    /// Records a release on the primary, as the agent does before an update, and returns the history.
    fn choose_release(&self, number: u64) -> RunnerHistory {
        let runner = format!("/nix/store/{}-db-{number}", "a".repeat(32)).parse().unwrap();
        let choice = RunnerChoice { number: ChoiceNumber(number), ..RunnerChoice::default() };
        let place = DataPlace::Volumes(self.record.since);
        self.primary().volumes.record_runner(&instance(), place, &runner, choice).unwrap();
        self.history_of_volumes()
    }

    fn history_of_volumes(&self) -> RunnerHistory {
        self.primary()
            .volumes
            .note_of_data(&instance(), DataPlace::Volumes(self.record.since))
            .unwrap()
            .history()
            .unwrap()
    }

    /// Returns the history that is on the standby's disk.
    fn history_of_copy(&self) -> RunnerHistory {
        let json = fs::read(self.standby().copy("../copy.json")).unwrap();
        let mut stored: serde_json::Value = serde_json::from_slice(&json).unwrap();
        serde_json::from_value::<Note>(stored["note"].take()).unwrap().history().unwrap()
    }
}

#[test]
fn a_restart_that_stays_in_sync_stores_the_new_runner_before_its_first_write() {
    let mut cluster = Cluster::replicated(1);
    let attempt = cluster.record.attempt;
    cluster.primary().guest.quit();
    cluster.launch_paused();
    let history = cluster.choose_release(2);
    cluster.primary().guest.boot();
    cluster.wait_for(|cluster| cluster.primary().guest.qemu.machine().state == "running");
    cluster.write(0, Change::Data(pattern(1, 4096)));
    assert_eq!((cluster.history_of_copy(), cluster.record.attempt), (history, attempt));
}

#[test]
fn a_live_update_stores_the_new_runner_before_its_first_write() {
    let mut cluster = Cluster::replicated(1);
    for release in 1..4 {
        let history = cluster.choose_release(release);
        let run_dir = cluster.primary().run_dir.clone();
        cluster.join(thread::spawn(move || send_note(&run_dir, &instance()))).unwrap();
        cluster.write(0, Change::Data(pattern(release, 4096)));
        assert_eq!(cluster.history_of_copy(), history);
    }
}

#[test]
fn a_moved_or_promoted_copy_has_the_history() {
    for mode in [CopyMode::Move, CopyMode::Replica] {
        let mut cluster = Cluster::new(mode, 1);
        cluster.choose_release(1);
        let history = cluster.choose_release(2);
        cluster.wait_for_copy(CopyState::Sealed);
        cluster.promote();
        assert_eq!(cluster.history_of_volumes(), history);
    }
}
