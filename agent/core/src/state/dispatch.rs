//! Passes each command to the method that applies it.

use blixard_model::command::{Command, LogEntry, Reply};
use blixard_model::refusal::Refusal;
use blixard_model::replication::VolumeHandover;
use blixard_model::types::{Attempt, Timestamp};

use super::State;
use super::storage::volumes::LocalVolumes;

/// What the entry that is being applied gives to the copies and migrations that it begins.
#[derive(Clone, Copy)]
pub(super) struct EntryStamp {
    pub attempt: Attempt,
    pub at: Timestamp,
}

impl State {
    pub(super) fn dispatch(&mut self, index: u64, entry: &LogEntry) -> Result<Reply, Refusal> {
        let LogEntry { at, ref command, .. } = *entry;
        let author = &self.author_of(entry);
        let attempt = self.attempt_at(index);
        let stamp = EntryStamp { attempt, at };
        match command {
            Command::Bootstrap { cluster, ca_certificate, sealed_ca_key, first, listed_servers } => {
                self.bootstrap(*cluster, ca_certificate, sealed_ca_key, first, *listed_servers, at)
            }
            Command::Admit(host) => self.check_undeclared(&host.name).and_then(|()| self.admit(host, at)),
            Command::RegisterNode { node, address, understands, role, info, secrets, boot } => {
                let reply = self.register_node(*node, address, *understands, *role, info, at);
                reply.inspect(|_| self.record_secrets(*node, *secrets)).inspect(|_| self.record_boot(*node, *boot, at))
            }
            Command::SetNodeAlive { node, alive } => self.set_node_alive(*node, *alive, at),
            Command::OfferManifest { manifest, from } => self.offer_manifest(index, manifest, from, author, at),
            Command::OfferManifestHash { hash, from, .. } => self.offer_manifest_hash(index, *hash, from, author, at),
            Command::ListManifestParts { hash, parts, .. } => Ok(self.list_manifest_parts(*hash, parts, at)),
            Command::PutManifestPart { hash, bytes } => Ok(self.put_manifest_part(*hash, bytes, at)),
            Command::AcceptManifest { node } => self.accept_manifest(index, *node, author, at),
            Command::RollBackManifest { from } => self.roll_back_manifest(index, from, author, at),
            Command::Report { node, vms, tasks } => self.report(*node, vms, tasks, at),
            Command::RunTask(spec) => self.run_task(spec, at),
            Command::Place { instance, node, generation } => self.place(instance, *node, *generation, at, attempt),
            Command::Unplace { instance, generation, to } => self.unplace(instance, *generation, *to, at),
            Command::PlaceTask { task, node } => self.place_task(*task, *node, at),
            Command::PutVm { name, spec, running, must } => self.put_vm(name, spec, *running, *must, author, at),
            Command::SetVmRunning { name, running } => self.set_vm_running(name, *running, at),
            Command::RemoveVm { name } => self.remove_vm(name, at),
            Command::RaiseLevel { level } => self.raise_level(*level),
            Command::CheckState => Ok(self.begin_consistency_check(index)),
            Command::StateHash { node, at, hash } => self.record_state_hash(*node, *at, *hash),
            Command::RemoveNode { node, dead, abandon_volumes } => {
                self.remove_node(*node, *dead, LocalVolumes::abandoned_if(*abandon_volumes), at)
            }
            Command::ForgetNode { node } => self.forget_node(*node),
            Command::Rejoin { host, was_in } => self.rejoin_by_secret(host, *was_in),
            Command::ReturnNode { node } => self.return_node(*node, at),
            Command::CreateToken { token, secret, ttl_ms, role } => {
                self.create_token(*token, *secret, *ttl_ms, *role, &author.person, at)
            }
            Command::RevokeToken { token } => self.revoke_token(*token, at),
            Command::RedeemToken { token, secret, expires, host, was_in } => {
                self.redeem(*token, *secret, *expires, host, *was_in, at)
            }
            Command::AddServer { node } => self.add_server(*node),
            Command::AdmitDeclared { key, host, was_in } => self.admit_declared(key, host, *was_in, at),
            Command::RotateAuthority { certificate, sealed_key: key } => self.rotate_authority(index, certificate, key),
            Command::ReportRotation { node, step } => self.record_rotation_step(*node, *step),
            Command::Reseal { keys } => self.reseal(keys),
            Command::SetAvailability { node, availability, abandon_volumes } => {
                self.set_availability(*node, *availability, LocalVolumes::abandoned_if(*abandon_volumes))
            }
            Command::Move { instance, to, abandon_volumes, .. } => {
                self.move_instance(instance, *to, LocalVolumes::abandoned_if(*abandon_volumes), at)
            }
            Command::Arm { node, expected, nonce, machine } => self.arm(*node, *expected, *nonce, *machine, at),
            Command::Fence { node, epoch } => self.fence(*node, *epoch, at),
            Command::ConfirmDead { node, abandon_volumes } => {
                self.confirm_dead(*node, LocalVolumes::abandoned_if(*abandon_volumes), at)
            }
            Command::SetFailoverFrozen { is_frozen } => Ok(self.set_failover_frozen(*is_frozen, at)),
            Command::ResumeFailover => self.resume_failover(),
            Command::ReportVolumes { node, directories } => {
                self.report_volumes(*node, directories).inspect(|_| self.adopt_newer_volumes(at))
            }
            Command::ReportHold { node, instance, generation, report } => {
                self.report_hold(*node, instance, *generation, report, at)
            }
            Command::ReportDisk { node, report } => self.report_disk(*node, report, at),
            Command::StepRollout { vm, began, step } => self.step_rollout(vm, *began, step, at),
            Command::ControlRollout { vm, back: true } => self.roll_back(vm, at),
            Command::RollBackToRelease { vm, release } => self.roll_back_to(vm, release, at),
            Command::ControlRollout { vm, back: false } => self.resume_rollout(vm, at),
            Command::Restart { instance, .. } => self.restart(instance, at),
            Command::BeginReboots { nodes } => self.begin_reboots(nodes, at),
            Command::HaltReboots { why: reason } => self.halt_reboots(reason.as_deref()),
            Command::RebootNode { node } => self.reboot_node(*node, at),
            Command::CancelTask { task } => self.cancel_task(*task, at),
            Command::RemoveTask { task } => self.remove_task(*task),
            Command::ExpireTask { task } => self.expire_task(*task, at),
            Command::SaveFiles { node, instance, saved } => self.save_files(*node, instance, saved),
            Command::AddUser { name, user } => self.add_user(name, user, &author.person),
            Command::RemoveUser { name } => self.remove_user(name),
            Command::RecordAction => Ok(Reply::Done),
            Command::AcceptDowntime { node, downtime } => Ok(self.accept_downtime(*node, downtime)),
            Command::DecideStandby { instance, decision } => self.decide_standby(instance, *decision, attempt),
            Command::ReportCopy { node, instance, attempt: reported, report } => {
                Ok(self.report_copy(*node, instance, *reported, report, stamp))
            }
            Command::MoveVolumes { instance, to, force, bandwidth_mib } => self.move_volumes(
                instance,
                *to,
                VolumeHandover::Move { force: *force, bandwidth_mib: *bandwidth_mib },
                stamp,
            ),
            Command::AcceptCopy { instance, complete_at } => self.accept_copy(instance, *complete_at, attempt),
            Command::DrainVolumes { node } => Ok(self.drain_volumes(*node)),
            Command::Migrate { instance, to, bandwidth_mib } => {
                self.request_migration(instance, *to, *bandwidth_mib, stamp)
            }
            Command::DecideMigration { instance, decision } => self.decide_migration(instance, decision, stamp),
            Command::ReportMigration { node, instance, attempt: reported, report } => {
                Ok(self.report_migration(*node, instance, *reported, report, stamp))
            }
            Command::DrainLive { node, mode } => Ok(self.set_drain_live_mode(*node, *mode)),
            Command::DecideScheduling { instance, decision } => self.decide_scheduling(instance, decision, stamp),
            Command::ForgetChosenNode { instance } => Ok(self.forget_chosen_node(instance)),
            Command::ReportSuspension { node, suspension } => self.report_suspension(*node, suspension, at),
            Command::BeginShutdown { timeout_seconds } => Ok(self.begin_shutdown(*timeout_seconds, at)),
            Command::CancelShutdown => Ok(self.cancel_shutdown()),
            Command::StepShutdown { began, step } => Ok(self.step_shutdown(*began, step, at)),
            Command::DecideFloating { address, decision } => self.decide_floating(*address, *decision, attempt),
            Command::DeleteSavedFiles { instance } => self.delete_saved_files(instance),
            #[cfg(feature = "next-level")]
            Command::UpgradeProbe { node, words } => self.record_upgrade_probe(*node, words),
        }
    }
}
