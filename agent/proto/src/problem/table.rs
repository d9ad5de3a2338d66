//! The table of problems, with one row for each code.
//!
//! A row has the code, its `Severity`, its `Group` and its `AlertClass`. It may end with `hint`, `family` and `rule`, in
//! that order. Its comment is its entry in `docs/reference/problems.md`, and links are relative to that page.
//! After a change, run `BLIXARD_WRITE=1 tests/cargo test --test problems`.

use super::columns::{AlertClass, EffectHint, Family, Group, MonitoringRule, ProblemRow, Severity};

macro_rules! problems {
    ($(
        $(#[doc = $meaning:literal])+
        $variant:ident = $code:literal, $severity:ident, $group:ident, $alert:ident
        $(, hint: $hint:ident)? $(, family: $family:ident)? $(, rule: $rule:ident)?;
    )*) => {
        /// The kind of a problem. A released code is never renamed or reused.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum ProblemCode {
            $($variant,)*
        }

        impl ProblemCode {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// Returns `None` for a code of a later release.
            #[must_use]
            pub fn parse(code: &str) -> Option<Self> {
                match code {
                    $($code => Some(Self::$variant),)*
                    _ => None,
                }
            }

            #[must_use]
            pub const fn row(self) -> &'static ProblemRow {
                match self {
                    $(Self::$variant => &const {
                        ProblemRow {
                            code: $code,
                            severity: Severity::$severity,
                            group: Group::$group,
                            alert: AlertClass::$alert,
                            meaning: concat!($($meaning),+).trim_ascii_start(),
                            $(hint: EffectHint::$hint,)?
                            $(family: Some(Family::$family),)?
                            $(rule: Some(MonitoringRule::$rule),)?
                            ..ProblemRow::DEFAULT
                        }
                    },)*
                }
            }
        }
    };
}

problems! {
    /// The cluster has no quorum, so nothing can be changed, and VMs with automatic failover are
    /// [suspended](../manual/failover.md#suspension). Start a majority of the servers, and check their disks and the
    /// network between them.
    NoLeader = "no-leader", Error, Quorum, Ignored;

    /// The cluster has had no quorum for 10 seconds. Hosts that this server cannot reach may still be running. If they
    /// are permanently lost, power them off and
    /// [recover the cluster](../manual/recovery.md#recover-from-quorum-loss).
    QuorumLost = "quorum-lost", Error, Alone, Ignored;

    /// No quorum confirmed the status in time, so the status shows one server's state and may be out of date. Try
    /// again. If this persists, check the network and the disks of the servers.
    StatusUnconfirmed = "status-unconfirmed", Error, Alone, Ignored;

    /// Servers are missing, and the loss of one more would stop the cluster. Start, repair or
    /// [replace](../manual/failover.md#replace-a-lost-host) the missing servers before you stop another.
    RedundancyLost = "redundancy-lost", Error, OwnHost, SlowConsequence, hint: Covered;

    /// Only one or two servers are configured, so the loss of one stops the cluster. For redundancy, run three servers.
    NoRedundancy = "no-redundancy", Notice, Alone, Ignored;

    /// If the named host were lost, a VM with automatic failover would find no other host. Run
    /// `blixard what-if lose HOST`, and [add capacity](../manual/capacity.md) or relax the VM's requirements.
    FailoverWithoutHost = "failover-without-host", Notice, AnyHost, Consequence;

    /// The instance was started with manual failover, for example before the cluster had three servers. It gets
    /// automatic failover after `blixard vm restart`. A reboot inside the guest is not enough.
    FailoverNeedsRestart = "failover-needs-restart", Notice, Alone, Ignored;

    /// More than a third of the hosts are unreachable, so
    /// [failover is frozen](../manual/failover.md#resume-a-frozen-failover). Failover resumes when enough
    /// hosts return, or after `blixard cluster resume`.
    FailoverFrozen = "failover-frozen", Error, AnyHost, Consequence;

    /// The cluster is [shutting down](../manual/maintenance.md#shut-down-the-whole-cluster), or is starting again and waits for its hosts.
    /// No VM is started meanwhile. To start the VMs now, run `blixard cluster shutdown --cancel`.
    ClusterShutdown = "cluster-shutdown", Error, Alone, Transient;

    /// The cluster was recovered or restored, and starts no VM until the named hosts
    /// [rejoin or are removed](../manual/recovery.md#rejoin-or-remove-the-other-hosts). A server that was
    /// left out of the recovery reports this problem too, and its VMs keep running.
    RejoinPending = "rejoin-pending", Error, Alone, Transient;

    /// The server has not responded to the leader for 3 seconds, or has acknowledged no log entry for 4 seconds.
    /// Reboots, removals and predictions do not count it as a working server. If it also reports `disk-slow`, check its
    /// disk. Otherwise check its firewall, `node.listen` and
    /// [address](../manual/maintenance.md#change-a-hosts-address).
    ServerLagging = "server-lagging", Error, Alone, Consequence;

    /// For 15 seconds, the host's agent has been unable to start, stop or report VMs, usually because a disk hangs. The
    /// host keeps its lease, so its VMs keep running and do not fail over. Look for a hanging disk in `journalctl -k`.
    /// If there is none, restart `blixard.service`.
    ReconcilerStalled = "reconciler-stalled", Error, Alone, Consequence;

    /// The server's state differs from the majority's, so its disk, memory or agent is faulty. Keep a copy of its data
    /// directory for a bug report, check its disk and memory, and then
    /// [reset the host](../manual/troubleshooting.md#reset-a-host).
    ServerDiverged = "server-diverged", Error, Alone, Fault;

    /// A server in `cluster.servers` has [never joined](../manual/troubleshooting.md#a-host-does-not-join). Run
    /// `blixard status` on that server for the cause, or remove the server from the list.
    ServerNotJoined = "server-not-joined", Error, Alone, Transient, family: Membership;

    /// A server in `cluster.servers` is not a member of the cluster, and the retained events no longer show whether it
    /// was removed or has never joined. If it should join, run `blixard status` there for the cause. Otherwise remove
    /// it from the list.
    ServerNotMember = "server-not-member", Notice, Alone, Transient, family: Membership;

    /// The host is [down or partitioned](../manual/failover.md#handle-a-host-failure), or its agent is not running. Start the
    /// host, or repair the network.
    HostUnreachable = "host-unreachable", Error, Quorum, Fault;

    /// An operator confirmed that the host is [dead](../manual/failover.md#replace-a-lost-host). Start
    /// the host so that it rejoins, or remove it from the cluster if it is permanently lost.
    HostDead = "host-dead", Error, Alone, Ignored;

    /// The host is being removed, and the removal waits until its VMs, copies of volumes and floating addresses have
    /// moved. `blixard node show HOST` lists the VMs.
    HostRemovalPending = "host-removal-pending", Error, Alone, Transient;

    /// The host is drained until its next boot. Reboot it once it is empty, unless a rolling reboot does that for you.
    HostRebootPending = "host-reboot-pending", Error, Alone, SlowConsequence;

    /// The host has just joined, or its agent cannot use systemd. If this persists, see `journalctl -u blixard` on the
    /// host.
    HostUnregistered = "host-unregistered", Error, Alone, Transient;

    /// The host cannot fence itself, so it runs no VMs with automatic failover. `journalctl -u blixard-fence` shows the
    /// cause. If the watchdog device is busy, free it or configure another device. For a virtual host, see
    /// [`allow_virtual_hosts`](options.md#servicesblixardsettingsfenceallow_virtual_hosts).
    FenceUnavailable = "fence-unavailable", Error, Alone, Transient, family: Fence;

    /// The host's fence has no watchdog, or only the kernel's [software watchdog](../manual/failover.md#watchdogs).
    /// The notice is not reported for a cluster's only server, or with `fence.watchdog = "none"`. To accept the
    /// software watchdog, add `softdog` to `boot.kernelModules`, and set `fence.watchdog` to its device, such as
    /// `/dev/watchdog0`.
    WatchdogMissing = "watchdog-missing", Notice, Alone, Fault, family: Fence, rule: HostWarning;

    /// The host's clock differs by 5 seconds or more from most of the servers that it reaches. The notice clears below
    /// 2 seconds. Set `services.timesyncd.enable` on every host.
    ClockSkew = "clock-skew", Notice, Alone, Fault, rule: HostWarning;

    /// In the last minute, two syncs of the server's Raft log in a row took 0.3 seconds or more, or one sync took 2
    /// seconds. Find the busiest VMs with `blixard top`, look for disk errors in `journalctl -k`, and see the
    /// [requirements for disks](../manual/requirements.md#slow-disks-and-links).
    DiskSlow = "disk-slow", Notice, Alone, Transient;

    /// For 10 seconds, every request from the host to the named servers took 150 ms or more. Failed requests count too,
    /// if they are between two servers that both follow the leader. Look for a firewall, a saturated link or an
    /// overloaded host.
    LinkSlow = "link-slow", Notice, Alone, Transient;

    /// The user port or the metrics port is in use, or a file of `services.blixard.web` is missing or invalid. Free the
    /// port or fix the file. The agent keeps retrying.
    PortFault = "port-fault", Error, Alone, Fault;

    /// A [rolling reboot](../manual/maintenance.md#update-nixos-with-a-rolling-reboot) has
    /// [halted](../manual/maintenance.md#update-nixos-with-a-rolling-reboot). Resume it with `blixard rollout reboot`, or cancel
    /// it with `blixard rollout end`.
    RollingRebootHalted = "rolling-reboot-halted", Error, Alone, Fault;

    /// The host declares an [earlier manifest](formats.md#current-and-pending-manifests): it booted an
    /// old generation, missed an update, or was rolled back alone. Switch the host to the current configuration, or
    /// undo the later changes with `blixard manifest accept HOST`.
    ManifestOutdated = "manifest-outdated", Error, Alone, Transient, family: Manifest;

    /// `blixard apply` or `blixard manifest rollback` has replaced the manifest that the host declares. The next new
    /// manifest from the hosts undoes that change. To keep the change, add it to the hosts' configuration.
    ManifestOverridden = "manifest-overridden", Notice, Alone, Ignored;

    /// With `cluster.adopt`, a new manifest
    /// [waits for most hosts](formats.md#current-and-pending-manifests) to declare it. Switch the other
    /// hosts, or run `blixard manifest accept HOST`.
    ManifestPending = "manifest-pending", Error, Alone, Transient, family: Manifest;

    /// The host's manifest is unreadable or invalid, or declares the name of a VM from `blixard vm create`. Correct the
    /// host's configuration, or remove the cause and run `systemctl reload blixard` there.
    ManifestRefused = "manifest-refused", Error, Alone, Fault;

    /// A manifest requires a newer Blixard than some hosts run, so [upgrade](../manual/upgrade.md) those hosts. The
    /// problem is also reported for a cluster
    /// [from an older release](../manual/upgrade.md#upgrade-from-an-older-release).
    UpgradeRequired = "upgrade-required", Error, Alone, Transient;

    /// The host's certificate cannot be renewed. Start a host that has the cluster secret, and check the clocks.
    CertificateRenewalFailed = "certificate-renewal-failed", Error, Alone, Fault, rule: HostWarning;

    /// The certificate in `web.certificateFile` expires within 14 days, or has expired. Renew it.
    CertificateExpiring = "certificate-expiring", Notice, Alone, Fault, rule: HostWarning;

    /// `blixard cluster rotate-ca` waits for the named host to start or be removed.
    CaRotationPending = "ca-rotation-pending", Error, Alone, Transient;

    /// The named hosts lack the [current cluster secret](../manual/security.md#rotate-the-cluster-secret), so
    /// they cannot sign certificates. Write the current secret to `clusterSecretFile` on those hosts.
    SecretMismatch = "secret-mismatch", Error, Alone, Transient;

    /// The next cluster secret is missing on a server, or differs between hosts. Write the same secret to
    /// `nextClusterSecretFile` on each host.
    SecretRotationBlocked = "secret-rotation-blocked", Error, Alone, Transient;

    /// Every server has the next cluster secret. Run `blixard cluster rotate-secret`.
    SecretRotationReady = "secret-rotation-ready", Error, Alone, Ignored;

    /// The cluster secret was rotated, but the named hosts still have the new secret in `nextClusterSecretFile`. Move
    /// it to `clusterSecretFile` on those hosts.
    SecretRotationIncomplete = "secret-rotation-incomplete", Error, Alone, Transient;

    /// An update [failed](../manual/updates.md#failed-updates) and was not rolled back. Fix the VM's
    /// configuration, or run `blixard vm rollback VM`.
    UpdateHalted = "update-halted", Error, Alone, Fault, family: Update;

    /// An update failed, and the VM runs its previous configuration. Fix the VM's configuration, or retry with
    /// `blixard vm update VM`.
    UpdateRolledBack = "update-rolled-back", Error, Alone, Fault, family: Update;

    /// The update [waits for your decision](../manual/updates.md#held-updates), because the declared runner may
    /// not suit the VM's data. Either the declared runner is an earlier one than the runner that last used the data, or
    /// it would leave a data directory behind. The hint has the command for each way forward.
    UpdateHeld = "update-held", Error, Alone, Fault, family: Update;

    /// The instance runs its previous configuration, because the new configuration
    /// [fits on no host](../manual/troubleshooting.md#a-vm-is-pending), or does not fit on the host with the
    /// instance's volumes. `blixard explain INSTANCE` shows each host's reason.
    UpdateBlocked = "update-blocked", Error, Alone, Fault;

    /// An update or rollback [waits](../manual/scripting.md#waits-and-timeouts) for a replica, host or runner, and then
    /// continues by itself. An update that would [drop a root volume](../manual/updates.md#updates-that-drop-or-add-a-root-volume) waits
    /// for `blixard vm update`. That command also ends a rollback to a release without the root volume.
    UpdateWaiting = "update-waiting", Notice, Alone, SlowConsequence, family: Update;

    /// An instance cannot leave a draining host, because too few replicas are ready, no other host can run it, or it
    /// must [migrate live](../manual/migration.md#when-a-migration-fails) and cannot. Remove the cause, or
    /// [accept the downtime](../manual/maintenance.md#the-order-of-a-drain).
    DrainBlocked = "drain-blocked", Error, Alone, Transient;

    /// The instance is [not placed on a host](../manual/troubleshooting.md#a-vm-is-pending).
    /// `blixard explain INSTANCE` shows why each host cannot run it.
    InstancePending = "instance-pending", Error, OwnHost, Consequence;

    /// The instance has [failed](../manual/troubleshooting.md#a-vm-is-failed-or-in-a-crash-loop).
    /// `blixard logs INSTANCE` shows its log.
    InstanceFailed = "instance-failed", Error, Alone, Fault, family: Health;

    /// The instance fails the default readiness check but counts as running, because that check is
    /// [advisory](../manual/updates.md#the-default-check-in-updates) until the guest has passed it. Fix the
    /// guest's failed unit or the login to the guest, or list the unit in `blixard.ignoredUnits`.
    CheckIgnored = "check-ignored", Notice, Alone, Ignored;

    /// The instance runs, but fails its [readiness check](../manual/health-checks.md#readiness-checks).
    InstanceUnready = "instance-unready", Error, Alone, Fault, family: Health;

    /// The instance's host is [unreachable](../manual/failover.md#handle-a-host-failure), so its state is unknown.
    InstanceUnknown = "instance-unknown", Error, OwnHost, Consequence, hint: Covered;

    /// The instance is not in service, for example because it is starting or stopping.
    InstanceDown = "instance-down", Error, Alone, Transient, family: Health;

    /// The instance has lost its network, because its bridge is missing or its private network has changed. Restore the
    /// bridge, and the VM is reattached automatically. After a change of the subnet, run `blixard vm restart INSTANCE`.
    InstanceDisconnected = "instance-disconnected", Error, Alone, Fault;

    /// The instance has [exited](../manual/troubleshooting.md#a-vm-is-failed-or-in-a-crash-loop) at least three
    /// times in a row, or has crashed [during its update](../manual/updates.md#failed-updates).
    /// `blixard logs INSTANCE` shows its log.
    InstanceCrashLoop = "instance-crash-loop", Error, Alone, Fault, family: Health;

    /// This host has no lease, and has [suspended](../manual/failover.md#suspension) the named instances until the
    /// time in the message. Restore the host's agent, its network or the quorum. The instances then resume, unless they
    /// have failed over.
    InstancesSuspended = "instances-suspended", Error, OwnHostOrQuorum, Consequence;

    /// The instance was suspended or killed five times in a row, less than ten minutes apart, because its host had lost
    /// its lease. Find the hosts in `blixard events`, and run `blixard doctor` there. The problem clears after ten
    /// minutes.
    InstanceFencedRepeatedly = "instance-fenced-repeatedly", Error, Alone, Fault;

    /// The instance runs on a host that a required [placement rule](../manual/placement.md) excludes, and
    /// cannot move yet. It moves once another host and its disruption budget allow that.
    PlacementRuleViolated = "placement-rule-violated", Error, Alone, Consequence;

    /// The instance fails its liveness check or prevents the check from running, but
    /// [is not restarted](../manual/health-checks.md#liveness-checks). The message gives the reason. If the guest hangs,
    /// run `blixard vm restart INSTANCE`.
    LivenessSuppressed = "liveness-suppressed", Error, Alone, Fault;

    /// The instance is paused, so its liveness check does not run. Resume it with `blixard vm resume INSTANCE`.
    LivenessPaused = "liveness-paused", Notice, Alone, Ignored;

    /// qemu-guest-agent refuses to thaw the guest's file systems after a backup or snapshot, or has not confirmed the
    /// thaw for 90 seconds. The host keeps retrying. If this persists, run `blixard vm restart INSTANCE`.
    ThawFailed = "thaw-failed", Error, Alone, Fault;

    /// A disk of the guest
    /// [requires another firmware or sector size](../manual/disk-images.md#disks-that-cannot-boot).
    DiskIncompatible = "disk-incompatible", Error, Alone, Fault;

    /// The boot disk has neither an EFI system partition nor boot code. Use the image of a whole disk, or an installer.
    BootLoaderMissing = "boot-loader-missing", Notice, Alone, Ignored;

    /// cloud-init [cannot read](../manual/disk-images.md#cloud-init) `image.cloudInitFile`, and ignores it. Correct
    /// the file on all hosts.
    UserDataIgnored = "user-data-ignored", Notice, Alone, Ignored;

    /// A [USB device](../manual/disk-images.md#attach-a-usb-device) of a running guest is unplugged, or QEMU cannot open
    /// it. Plug the device in again, and check that the host's `usbDevices` has its id.
    UsbDeviceMissing = "usb-device-missing", Error, Alone, Fault;

    /// A [file system that Blixard writes to](../manual/notifications.md#disk-space) is 90 % full. The notice
    /// clears below 85 %. Free some space, or extend the file system.
    DiskSpaceLow = "disk-space-low", Notice, Alone, Fault, rule: HostWarning;

    /// A file system with volumes, or its quota, is [full](../manual/volumes.md#full-disks). Free some space, or
    /// raise the quota.
    DiskFull = "disk-full", Error, Alone, Fault, family: Disk;

    /// A [disk with volumes](../manual/volumes.md#failed-disks) returns IO errors, or is read-only. See
    /// `journalctl -k` on the host, and repair or replace the disk.
    DiskFailed = "disk-failed", Error, Alone, Fault, family: Disk;

    /// The disk with the host's VMs [hangs](../manual/volumes.md#failed-disks). See `journalctl -k` on the host. If
    /// the disk does not recover, power the host off.
    DiskHanging = "disk-hanging", Error, Alone, Fault, family: Disk;

    /// The instance's [shared storage](../manual/shared-storage.md#a-missing-or-hanging-mount) is missing or hangs
    /// on its host. Restore the mount.
    SharedStorageUnavailable = "shared-storage-unavailable", Error, Alone, Fault;

    /// The file system that the host has mounted is
    /// [not the shared storage](../manual/shared-storage.md#one-storage-for-all-hosts) that the cluster's VMs have
    /// used. Mount the same storage on all hosts.
    SharedStorageMismatch = "shared-storage-mismatch", Error, Alone, Fault;

    /// The VM user cannot read the directory of a [read-only share](../manual/secrets-and-shares.md#rules-for-read-only-shares), or the
    /// directory was replaced. Make it readable for the VM user. If it was replaced, restart the instance once the
    /// problem has cleared.
    ShareUnavailable = "share-unavailable", Error, Alone, Fault;

    /// The instance has a [reserved address](../manual/lan-networks.md#reserved-addresses). Run
    /// `blixard vm restart INSTANCE` to assign another address.
    AddressConflict = "address-conflict", Error, Alone, Fault;

    /// The guest has configured the address of a host. The packets with which it claims that address are
    /// [dropped](../manual/lan-networks.md#prevent-address-spoofing). Correct the guest's network settings, and restart the
    /// instance.
    HostAddressClaimed = "host-address-claimed", Error, Alone, Fault;

    /// The guest has [sent from an address that is not its own](../manual/lan-networks.md#prevent-address-spoofing), or acted as a
    /// DHCP server or router. Correct the guest's network settings. If routing is its job, set the VM's option
    /// `router`.
    SpoofingDetected = "spoofing-detected", Notice, Alone, Ignored;

    /// In the last five minutes, the VM had more UDP flows than its [firewall](../manual/firewalls.md) tracks, so
    /// responses may be dropped. Add a rule that allows the responses, or stop the source of the flows.
    FirewallFlowsFull = "firewall-flows-full", Notice, Alone, Ignored;

    /// nftables rejects the anti-spoofing rules for a host's taps, for example on a kernel without `nf_tables`. A guest
    /// could therefore take a host's address. See `journalctl -u blixard-taps` on the host.
    AntiSpoofingFailed = "anti-spoofing-failed", Error, Alone, Fault;

    /// A host cannot set up a private network, and starts none of that network's VMs. The problem is also reported if
    /// only the network's DNS and DHCP server fails. See `journalctl -u blixard-taps -u blixard-dns` on the host.
    NetworkUnavailable = "network-unavailable", Error, Alone, Fault;

    /// The host has no IPv4 default route, so guests on a private network with NAT cannot reach the internet from
    /// there. Add a route, or set the network's `private.nat` to `false`.
    NoIpv4Route = "no-ipv4-route", Notice, Alone, Ignored;

    /// A bridge or a macvtap link of the host has [no carrier](../manual/lan-networks.md#lost-carrier). Check the cable
    /// and the switch port.
    UplinkDown = "uplink-down", Error, Alone, Fault;

    /// The tunnel that carries private networks between two hosts
    /// [loses all packets, or large ones](../manual/private-networks.md#check-the-paths-between-the-hosts). Allow the tunnel's UDP
    /// port between the hosts, or lower the network's `private.mtu`, as the hint says.
    TunnelBroken = "tunnel-broken", Error, Alone, Fault, family: AnySubject;

    /// The tunnel that carries private networks between two hosts fragments large packets, which is slow. Lower the
    /// network's `private.mtu`.
    TunnelFragments = "tunnel-fragments", Notice, Alone, Ignored;

    /// A [service](../manual/services.md) has no ready replica, or no replica has booted with the service's
    /// address. See `blixard explain VM`, and restart any replica that lacks the address.
    ServiceUnavailable = "service-unavailable", Error, OwnHost, Consequence, hint: Covered;

    /// A service works only in part, and the message names the cause. A host cannot forward the service, or has not
    /// released a floating address. Another machine uses the floating address, or the provider does not confirm that
    /// address. A replica does not respond, or lacks the service's address. Or no replica is ready, and the service
    /// uses the replicas that fail only the default check.
    ServiceDegraded = "service-degraded", Error, Alone, Fault;

    /// No reachable host serves a floating address, or the provider has not routed the address to the host that serves
    /// it. The message names the cause.
    FloatingAddressDown = "floating-address-down", Error, OwnHost, Consequence;

    /// A host cannot install the [firewalls](../manual/firewalls.md), its
    /// [forwarding filter](../manual/private-networks.md#ip-forwarding) or the rules for
    /// [login ports](../manual/firewalls.md#the-login-port) and
    /// [user networking](../manual/lan-networks.md#what-a-guest-with-user-networking-can-reach). See `journalctl -u blixard-taps` on the host. The
    /// problem is also reported if a VM with a firewall has an interface other than a tap.
    FirewallNotEnforced = "firewall-not-enforced", Error, Alone, Fault;

    /// A configured target has no recent [backup](../manual/backups.md) of the instance's volumes. See
    /// `journalctl -u 'blixard-backup*'` on the host, or run `blixard volume backup INSTANCE`.
    BackupOverdue = "backup-overdue", Error, Alone, Fault;

    /// The last backup to a configured target failed or was interrupted, or the last verification could not read the
    /// target. The next successful backup clears the notice.
    BackupFailed = "backup-failed", Notice, Alone, Fault, rule: BackupProblem;

    /// The instance's host has skipped or dropped a [restore point](../manual/snapshots.md#restore-points), for the reason
    /// in the message. The next point clears the notice.
    RestorePointMissing = "restore-point-missing", Notice, Alone, Ignored;

    /// A verification, restore or prune has found damaged backups.
    /// [Repair them](../manual/backups.md#repair-a-restic-repository) as the hint says, and verify again.
    BackupDamaged = "backup-damaged", Error, Alone, Fault, rule: BackupProblem;

    /// A configured target lacks the instance's latest backup, or no longer exists. Check the target's storage and its
    /// mount. If the data is lost, make a new backup.
    BackupMissing = "backup-missing", Error, Alone, Fault, rule: BackupProblem;

    /// Old backups could not be removed, or the host's last prune failed, as in an
    /// [append-only repository](../manual/backups.md#shared-restic-repositories).
    BackupRetentionFailed = "backup-retention-failed", Notice, Alone, Fault, rule: BackupProblem;

    /// The last [boot test](../manual/backups.md#test-that-a-backup-boots) of a backup has failed. Look for the
    /// cause with `blixard vm try VM --backup`. The problem clears when that backup or a later one passes a test.
    BackupTestFailed = "backup-test-failed", Error, Alone, Fault, rule: BackupProblem;

    /// The last boot test of a backup has ended [without a result](../manual/test-copies.md#results). The message
    /// gives the reason.
    BackupUntested = "backup-untested", Notice, Alone, Fault;

    /// An image that the instance uses was deleted, emptied or [truncated](../manual/backups.md#truncated-images),
    /// or is a link to a missing file. The instance's backups fail.
    /// [Recover the image](../manual/volumes.md#recover-a-missing-image) before you stop the guest. A
    /// replicated VM reports `volume-damaged` instead.
    VolumeMissing = "volume-missing", Error, Alone, Fault;

    /// The host offers no disk space, because its directory for volumes is on a tmpfs.
    /// [Mount a disk there](../manual/volumes.md#what-must-persist), or set `settings.node.allow_volatile_data`.
    VolumesInMemory = "volumes-in-memory", Notice, Alone, Fault;

    /// The instance's directory has an image that its runner does not use, as after a
    /// [rename](../manual/volumes.md#rename-a-volume). Rename the image or declare a volume with its name. If
    /// you do not need the image, delete it.
    VolumeUnused = "volume-unused", Error, Alone, Fault;

    /// An image is [smaller](../manual/volumes.md#resize-a-volume) than its runner declares. The hint says how
    /// to grow it.
    VolumeTooSmall = "volume-too-small", Error, Alone, Fault;

    /// The images of a prebuilt runner are larger than both the runner and `diskMiB` declare. Set `diskMiB` to their
    /// total size.
    VolumeUnreserved = "volume-unreserved", Error, Alone, Fault;

    /// A host has the volumes of an instance that is not declared, or is declared without volumes. Declare the VM with
    /// volumes, [give the volumes to another VM](../manual/volumes.md#replace-the-data-of-a-vm), or
    /// delete them.
    VolumesKept = "volumes-kept", Notice, Alone, Ignored;

    /// The size of an image differs from its declared [`size`](../manual/volumes.md#resize-a-volume), or the
    /// total size of a prebuilt runner's images differs from `diskMiB`. Images are never shrunk, so declare the real
    /// size of an image that is too large.
    VolumeSizeMismatch = "volume-size-mismatch", Notice, Alone, Ignored;

    /// An image of a replicated VM is
    /// [missing, shortened, replaced or unreadable](../manual/replication.md#damaged-images) on its primary.
    /// Continue from an intact copy with `blixard vm move`, put the image back, or restore a backup.
    VolumeDamaged = "volume-damaged", Error, Alone, Fault, family: Replication;

    /// The primary's and the standby's copies
    /// [differed for no known reason](../manual/replication.md#conflicts-between-the-copies). The VM uses the primary's version,
    /// and the standby has set its own version aside. Check the VM's data, then restore or delete the other version.
    VolumeConflict = "volume-conflict", Error, Alone, Fault;

    /// After a power loss or a disk error, the standby's copy may lack some writes. The next resync clears the notice.
    CopyUnclean = "copy-unclean", Notice, Alone, SlowConsequence, family: Replication;

    /// A [replicated](../manual/replication.md) VM has no standby copy, because no second host could run the VM,
    /// or its volumes have no data yet. Add or free a second host, or set the VM's `volumes.replicas` to 1.
    StandbyMissing = "standby-missing", Error, OwnHost, SlowConsequence, family: Replication, rule: StandbyUnusable;

    /// The standby's copy [lacks writes](../manual/replication.md#when-the-copy-is-out-of-sync), so the VM cannot
    /// fail over.
    StandbyOutOfSync = "standby-out-of-sync", Notice, OwnHost, SlowConsequence, family: Replication;

    /// The standby is cordoned, drained or otherwise
    /// [unable to start the VM](../manual/replication.md#when-a-host-fails). If it is cordoned or drained, run
    /// `blixard node uncordon HOST` when its maintenance is over.
    StandbyUnavailable = "standby-unavailable", Notice, OwnHost, Consequence, family: Replication;

    /// The standby has no room for the VM's CPUs, memory or disk, so the VM could not fail over. Move or stop other VMs
    /// on the standby.
    StandbyUnreserved = "standby-unreserved", Error, Alone, Consequence, family: Replication, rule: StandbyUnusable;

    /// The host with the volumes is unreachable, and no copy is in sync. If it is lost,
    /// [accept the older copy](../manual/replication.md#accept-an-older-copy) or
    /// [restore a backup](../manual/backups.md#restore-a-backup).
    PrimaryLost = "primary-lost", Error, OwnHost, Consequence, family: Replication;

    /// A VM with manual failover has an in-sync copy, and its host is unreachable. If that host is powered off, run
    /// `blixard node confirm-dead HOST` to start the VM on its standby.
    FailoverUnconfirmed = "failover-unconfirmed", Error, OwnHost, Consequence, family: Replication;

    /// Neither the standby nor a quorum responds, so the guest's [writes wait](../manual/replication.md#stalled-writes).
    /// The VM's host reports this problem even without a quorum. Start the standby or a majority of the servers, and
    /// check the network.
    WritesWaiting = "writes-waiting", Error, OwnHostOrQuorum, Consequence, hint: Covered;

    /// A [move with volumes](../manual/migration.md#move-a-vm-with-its-volumes) cannot continue, or a drain has stopped a VM whose standby
    /// cannot take it. Remove the cause, or end the move with `blixard vm move INSTANCE --cancel`.
    MoveStuck = "move-stuck", Error, Alone, Fault;

    /// For 30 seconds, a host has not confirmed that it has resumed a guest after a
    /// [live migration](../manual/migration.md#when-a-migration-fails). The guest may still be paused. See
    /// `journalctl -u blixard -u blixard-relay` on that host.
    MigrationStuck = "migration-stuck", Error, Alone, Fault;

    /// A guest from a disk image [still runs on an earlier QEMU](../manual/disk-images.md#updates), which may lack
    /// security fixes. Restart the instance, or migrate it live with `blixard vm move --outdated`.
    HypervisorOutdated = "hypervisor-outdated", Notice, Alone, Ignored;

    /// A host cannot fetch a VM's runner, or the runner that the VM booted from before a live update. The VM therefore
    /// [cannot start on that host or migrate to it](../manual/placement.md#runners). Switch the host to the current
    /// configuration, or copy the runner there with `nix-copy-closure`.
    RunnerMissing = "runner-missing", Notice, Alone, Transient, family: AnySubject;

    /// The bridge in the host's `vms.bridge` does not exist, so no VM with a tap on that bridge is placed on the host.
    /// Declare the bridge in `networking.bridges`, or change `vms.bridge`.
    BridgeMissing = "bridge-missing", Notice, Alone, Transient;

    /// The cluster has the saved files of removed instances. Declare the VM again to use them, or run
    /// `blixard volume delete-saved-files`.
    SavedFilesKept = "saved-files-kept", Notice, Alone, Ignored;

    /// The cluster keeps the saved files of 1,000 removed instances, which is the limit. When further instances are
    /// removed, their saved files are deleted. Make room with `blixard volume delete-saved-files`.
    SavedFilesFull = "saved-files-full", Error, Alone, Fault;

    /// The instance's [saved files](../manual/secrets-and-shares.md#persist-small-files) exceed the size limit
    /// and are no longer saved. List fewer files in `savedFiles`, or use a volume.
    SavedFilesTooLarge = "saved-files-too-large", Error, Alone, Fault;

    /// A task's [schedule or retry](../manual/tasks.md#stuck-schedules) cannot continue, because a run is on an
    /// unreachable host, fits on no host or does not stop, or because the queue is full. The hint names the run and the
    /// remedy.
    TaskStuck = "task-stuck", Error, Alone, Fault;

    /// The last run of a scheduled task is recorded in the future, so a clock is or was wrong. Check the clocks with
    /// `blixard doctor`.
    TaskClockSkew = "task-clock-skew", Notice, Alone, Fault;

    /// QEMU has refused the instance's [disk limits](../manual/monitoring.md#limit-a-vms-disk-io), so they are not in force. The
    /// host keeps retrying. If this persists, correct the VM's disks or remove its `diskLimits`.
    DiskLimitFailed = "disk-limit-failed", Error, Alone, Fault;

    /// A [notification](../manual/notifications.md) target or the heartbeat fails, a file that either needs is
    /// unusable, or the leader has no notification targets. The message names the cause.
    NotificationFailed = "notification-failed", Notice, Alone, Fault, family: AnySubject;
}
