//! The hints of disks and volumes. The tests write what the guest monitor and the relays would find.

use blixard_host::files::probe::Condition;
use blixard_host::guest_monitor::DiskError;
use blixard_host::guest_monitor::file_systems::FileSystems;
use blixard_host::relay::ReplicationStatus;
use blixard_host::run_dir;
use blixard_host::volumes::VolumeDir;
use blixard_host::volumes::note::Note;
use blixard_host::volumes::set_aside::{SetAside, SetAsideReason};
use blixard_model::replication::CopyState;
use blixard_model::types::Timestamp;

use super::{follow_hint, hint, run_hinted, wait_for_end};
use crate::agent_commands::Fixture;
use crate::copies::cluster::{ALPHA, BETA, Cluster, GAMMA, db, finish};
use crate::copies::spawn_job;

async fn in_sync() -> Cluster {
    let cluster = Cluster::start(2).await;
    cluster.sync(ALPHA).await;
    cluster.until("status", "replica on beta: in sync").await;
    cluster.primary_order(ALPHA, CopyState::InSync).await;
    cluster
}

/// Follows a hint that must make the VM run on its standby.
async fn follow_to_standby(cluster: &Cluster, code: &str, choice: &str) {
    tokio::join!(follow_hint(&cluster.hosts[GAMMA], code, choice), cluster.take_over(BETA));
    cluster.until("vm ls", "db-0 running beta").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_with_damaged_volumes_moves_to_its_intact_copy() {
    let cluster = in_sync().await;
    cluster.set_status(ALPHA, &ReplicationStatus { damage: Some("data.img is missing".to_owned()), ..<_>::default() });
    follow_to_standby(&cluster, "volume-damaged", "vm move").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_vm_with_io_errors_moves_to_its_intact_copy() {
    let cluster = in_sync().await;
    let error = DiskError { image: "data.img".to_owned(), is_paused: false };
    run_dir::write(&cluster.run_dir(ALPHA).vm_disk_error(&db()), &error).unwrap();
    follow_to_standby(&cluster, "disk-failed", "vm move").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_with_a_hanging_disk_is_powered_off_and_confirmed_dead() {
    let mut cluster = in_sync().await;
    let found = FileSystems { root: Condition::Hanging, ..<_>::default() };
    run_dir::write(&cluster.run_dir(ALPHA).file_systems(), &found).unwrap();
    let hint = hint(&cluster.hosts[GAMMA], "disk-hanging").await;
    cluster.stop(ALPHA).await;
    cluster.wait_until_lost().await;
    run_hinted(&cluster.hosts[GAMMA], &hint, "node confirm-dead").await;
    cluster.take_over(BETA).await;
    cluster.until("vm ls", "db-0 running beta").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_primary_is_confirmed_dead_and_then_removed() {
    let mut cluster = in_sync().await;
    cluster.stop(ALPHA).await;
    let hint = hint(&cluster.hosts[GAMMA], "host-unreachable").await;
    follow_to_standby(&cluster, "host-unreachable", "node confirm-dead").await;
    run_hinted(&cluster.hosts[GAMMA], &hint, "node remove").await;
    wait_for_end(&cluster.hosts[GAMMA], "host-dead").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_other_version_of_a_volume_is_discarded() {
    const COPY: &str = "web-0.given-up-1";
    let fixture = Fixture::running_web("").await;
    let volumes = VolumeDir::new(&fixture.host.dir.path().join("data"));
    let set_aside = Some(SetAside { reason: SetAsideReason::CopiesDiffered, at: Timestamp(1), is_unclean: false });
    std::fs::create_dir_all(volumes.path(COPY)).unwrap();
    volumes.lock_notes().unwrap().write(COPY, &Note { set_aside, ..<_>::default() }).unwrap();
    let job = async { finish(spawn_job(&fixture.host).await).await };
    tokio::join!(follow_hint(&fixture.host, "volume-conflict", "volume delete-copy"), job);
    assert!(!volumes.path(COPY).exists());
}
