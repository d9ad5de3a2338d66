//! The table of problems, with one row for each code.
//!
//! A row has the code, its `Severity`, its `Group` and its `AlertClass`. It may end with `hint`, `family` and `rule`, in
//! that order. Its comment is its entry in `docs/reference/troubleshooting.md`, and links are relative to that page.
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
    /// There is no quorum, so nothing can be changed, and VMs with automatic failover are
    /// [suspended](../concepts/failover.md#suspension).
    NoLeader = "no-leader", Error, Quorum, Ignored;

    /// The same for 10 seconds. Hosts that this server cannot reach may still be running. If they are permanently lost,
    /// power them off and [recover](../how-to/recover-a-cluster.md#recover-from-quorum-loss).
    QuorumLost = "quorum-lost", Error, Alone, Ignored;

    /// No quorum confirmed the status in time, so it shows one server's state.
    StatusUnconfirmed = "status-unconfirmed", Error, Alone, Ignored;

    /// The loss of one more server would stop the cluster, until the missing ones return or are
    /// [replaced](../how-to/handle-a-host-failure.md#replace-a-lost-host).
    RedundancyLost = "redundancy-lost", Error, OwnHost, SlowConsequence, hint: Covered;

    /// Only one or two servers are configured, so the loss of one stops the cluster.
    NoRedundancy = "no-redundancy", Notice, Alone, Ignored;

    /// After the loss of a named host, a VM with automatic failover would [find no other](../how-to/plan-capacity.md).
    FailoverWithoutHost = "failover-without-host", Notice, AnyHost, Consequence;

    /// The instance was started with manual failover, for example before the cluster had three servers. A reboot inside
    /// the guest does not change that.
    FailoverNeedsRestart = "failover-needs-restart", Notice, Alone, Ignored;

    /// More than a third of the hosts are unreachable, so
    /// [failover is frozen](../how-to/handle-a-host-failure.md#resume-a-frozen-failover).
    FailoverFrozen = "failover-frozen", Error, AnyHost, Consequence;

    /// The cluster is [shutting down](../how-to/shut-down-a-cluster.md), or waits for its hosts afterwards. No VM is
    /// started.
    ClusterShutdown = "cluster-shutdown", Error, Alone, Transient;

    /// After a recovery or restore, no VM is started until the named hosts
    /// [rejoin or are removed](../how-to/recover-a-cluster.md#rejoin-or-remove-the-other-hosts). A server that was left
    /// out reports this too, and its VMs keep running.
    RejoinPending = "rejoin-pending", Error, Alone, Transient;

    /// The server has not responded to the leader for 3 seconds, or has acknowledged no entry for 4. It does not count
    /// for reboots, removals and predictions. With `disk-slow`, check its disk; otherwise its firewall, `node.listen`
    /// and [address](../how-to/update-hosts.md#change-a-hosts-address).
    ServerLagging = "server-lagging", Error, Alone, Consequence;

    /// For 15 seconds, the host's agent has been unable to start, stop or report VMs, usually because a disk hangs. It
    /// keeps its lease, so its VMs keep running and do not fail over.
    ReconcilerStalled = "reconciler-stalled", Error, Alone, Consequence;

    /// The server's state differs from the majority's: its disk, memory or agent is faulty. Follow the hint, then
    /// [reset the host](#reset-a-host).
    ServerDiverged = "server-diverged", Error, Alone, Fault;

    /// A server in `cluster.servers` has [never joined](#a-host-does-not-join).
    ServerNotJoined = "server-not-joined", Error, Alone, Transient, family: Membership;

    /// A listed server is not a member, and the retained events no longer show whether it was removed.
    ServerNotMember = "server-not-member", Notice, Alone, Transient, family: Membership;

    /// The host is [down or partitioned](../how-to/handle-a-host-failure.md), or its agent is not running.
    HostUnreachable = "host-unreachable", Error, Quorum, Fault;

    /// An operator confirmed that the host is [dead](../how-to/handle-a-host-failure.md#replace-a-lost-host).
    HostDead = "host-dead", Error, Alone, Ignored;

    /// The removal of the host waits for its VMs, copies or floating addresses to move.
    HostRemovalPending = "host-removal-pending", Error, Alone, Transient;

    /// The host is drained until its next boot.
    HostRebootPending = "host-reboot-pending", Error, Alone, SlowConsequence;

    /// The host has just joined, or its agent cannot use systemd.
    HostUnregistered = "host-unregistered", Error, Alone, Transient;

    /// The host cannot fence itself, so it runs no VMs with automatic failover. Free a busy watchdog device, or
    /// configure another. For a virtual host, see
    /// [`allow_virtual_hosts`](options.md#servicesblixardsettingsfenceallow_virtual_hosts).
    FenceUnavailable = "fence-unavailable", Error, Alone, Transient, family: Fence;

    /// The host's fence has no watchdog, or only the kernel's [software watchdog](fencing.md#watchdogs). Not reported
    /// for the only server, or with `fence.watchdog = "none"`. To accept the software watchdog, add `softdog` to
    /// `boot.kernelModules`, and set `fence.watchdog` to its device, such as `/dev/watchdog0`.
    WatchdogMissing = "watchdog-missing", Notice, Alone, Fault, family: Fence, rule: HostWarning;

    /// The host's clock differs by 5 seconds or more from most of the servers that it reaches. The notice clears below
    /// 2 seconds.
    ClockSkew = "clock-skew", Notice, Alone, Fault, rule: HostWarning;

    /// In the last minute, two syncs of the server's Raft log in a row took 0.3 seconds or more, or one took 2 seconds.
    /// See the [limits](requirements.md#slow-disks-and-links).
    DiskSlow = "disk-slow", Notice, Alone, Transient;

    /// For 10 seconds, every request from the host to the named servers took 150 ms or more, or failed between two
    /// servers that both follow the leader.
    LinkSlow = "link-slow", Notice, Alone, Transient;

    /// The user port or the metrics port is in use, or a file of `services.blixard.web` is missing or invalid. The
    /// agent keeps retrying.
    PortFault = "port-fault", Error, Alone, Fault;

    /// A [rolling reboot](../how-to/update-hosts.md#rolling-reboot) has [halted](host-maintenance.md#rolling-reboot).
    RollingRebootHalted = "rolling-reboot-halted", Error, Alone, Fault;

    /// The host declares an [earlier manifest](formats.md#current-and-pending-manifests): it booted an old generation,
    /// missed an update, or was rolled back alone.
    ManifestOutdated = "manifest-outdated", Error, Alone, Transient, family: Manifest;

    /// `blixard apply` or `blixard manifest rollback` has replaced the host's manifest. The hosts' next new manifest
    /// undoes that change.
    ManifestOverridden = "manifest-overridden", Notice, Alone, Ignored;

    /// With `cluster.adopt`, a new manifest [waits for most hosts](formats.md#current-and-pending-manifests) to declare
    /// it.
    ManifestPending = "manifest-pending", Error, Alone, Transient, family: Manifest;

    /// The host's manifest is unreadable or invalid, or declares the name of a VM from `blixard vm create`.
    ManifestRefused = "manifest-refused", Error, Alone, Fault;

    /// A manifest requires an [upgrade](../how-to/upgrade.md) of some hosts, or the cluster is
    /// [from an older release](../how-to/upgrade.md#upgrade-from-an-older-release).
    UpgradeRequired = "upgrade-required", Error, Alone, Transient;

    /// The host's certificate cannot be renewed.
    CertificateRenewalFailed = "certificate-renewal-failed", Error, Alone, Fault, rule: HostWarning;

    /// The certificate in `web.certificateFile` expires within 14 days, or has expired.
    CertificateExpiring = "certificate-expiring", Notice, Alone, Fault, rule: HostWarning;

    /// `blixard cluster rotate-ca` waits for the named host to start or be removed.
    CaRotationPending = "ca-rotation-pending", Error, Alone, Transient;

    /// The named hosts lack the [current cluster secret](../how-to/rotate-secrets.md#rotate-the-cluster-secret), so
    /// they cannot sign certificates.
    SecretMismatch = "secret-mismatch", Error, Alone, Transient;

    /// The next cluster secret is missing on a server, or differs between hosts.
    SecretRotationBlocked = "secret-rotation-blocked", Error, Alone, Transient;

    /// Every server has the next cluster secret.
    SecretRotationReady = "secret-rotation-ready", Error, Alone, Ignored;

    /// After a rotation, the named hosts still have the new secret in `nextClusterSecretFile`.
    SecretRotationIncomplete = "secret-rotation-incomplete", Error, Alone, Transient;

    /// An update [failed](../how-to/update-vms.md#follow-or-roll-back-an-update) and was not rolled back.
    UpdateHalted = "update-halted", Error, Alone, Fault, family: Update;

    /// An update failed, and the VM runs its previous configuration.
    UpdateRolledBack = "update-rolled-back", Error, Alone, Fault, family: Update;

    /// The data has moved on from the declared runner, or that would leave a data directory behind. The update
    /// [waits for your decision](vm-updates.md#held-updates).
    UpdateHeld = "update-held", Error, Alone, Fault, family: Update;

    /// The instance runs its previous configuration, because the new one [fits on no host](#a-vm-is-pending), or not on
    /// the one with its volumes.
    UpdateBlocked = "update-blocked", Error, Alone, Fault;

    /// An update or rollback [waits](waits-and-timeouts.md) for a replica, host or runner, and then continues by
    /// itself. An update that would [drop a root volume](vm-updates.md#root-volumes) waits for `blixard vm update`.
    /// That command also ends a rollback to a release without the root volume.
    UpdateWaiting = "update-waiting", Notice, Alone, SlowConsequence, family: Update;

    /// An instance cannot leave a draining host, because too few replicas are ready, no other host can run it, or it
    /// must [migrate live](live-migration.md#failures) and cannot. You can
    /// [accept the downtime](../concepts/disruption-budget.md#drains).
    DrainBlocked = "drain-blocked", Error, Alone, Transient;

    /// The instance is [not placed on a host](#a-vm-is-pending).
    InstancePending = "instance-pending", Error, OwnHost, Consequence;

    /// The instance has [failed](#a-vm-is-failed-or-in-a-crash-loop).
    InstanceFailed = "instance-failed", Error, Alone, Fault, family: Health;

    /// The instance counts as running although it fails the default check, which is
    /// [advisory](vm-updates.md#the-default-check-in-updates) until it has passed. Fix the unit or the login, or list
    /// the unit in `blixard.ignoredUnits`.
    CheckIgnored = "check-ignored", Notice, Alone, Ignored;

    /// The instance runs, but fails its [readiness check](../how-to/check-vm-health.md#readiness-checks).
    InstanceUnready = "instance-unready", Error, Alone, Fault, family: Health;

    /// The instance's host is [unreachable](../how-to/handle-a-host-failure.md), so its state is unknown.
    InstanceUnknown = "instance-unknown", Error, OwnHost, Consequence, hint: Covered;

    /// The instance does not serve, for example while it starts or stops.
    InstanceDown = "instance-down", Error, Alone, Transient, family: Health;

    /// The instance's bridge is missing, or its private network has changed.
    InstanceDisconnected = "instance-disconnected", Error, Alone, Fault;

    /// The instance has [exited](#a-vm-is-failed-or-in-a-crash-loop) at least three times in a row, or has crashed
    /// [during its update](vm-updates.md#failed-updates).
    InstanceCrashLoop = "instance-crash-loop", Error, Alone, Fault, family: Health;

    /// This host has no lease, and has [suspended](../concepts/failover.md#suspension) the named instances until the
    /// time in the message.
    InstancesSuspended = "instances-suspended", Error, OwnHostOrQuorum, Consequence;

    /// Lost leases have suspended or killed the instance five times in a row, less than ten minutes apart. The problem
    /// clears after ten minutes.
    InstanceFencedRepeatedly = "instance-fenced-repeatedly", Error, Alone, Fault;

    /// The instance runs on a host that a required [placement rule](../how-to/control-placement.md) excludes, and
    /// cannot move yet.
    PlacementRuleViolated = "placement-rule-violated", Error, Alone, Consequence;

    /// The instance fails or forbids its liveness check, but [is not restarted](health-checks.md#liveness).
    LivenessSuppressed = "liveness-suppressed", Error, Alone, Fault;

    /// The instance is paused, so its liveness check does not run.
    LivenessPaused = "liveness-paused", Notice, Alone, Ignored;

    /// qemu-guest-agent refuses to thaw the guest's file systems after a backup or snapshot, or has not confirmed that
    /// for 90 seconds.
    ThawFailed = "thaw-failed", Error, Alone, Fault;

    /// A disk of the guest [requires another firmware or sector size](disk-images.md#disks-that-cannot-boot).
    DiskIncompatible = "disk-incompatible", Error, Alone, Fault;

    /// The boot disk has neither an EFI system partition nor boot code. Use the image of a whole disk, or an installer.
    BootLoaderMissing = "boot-loader-missing", Notice, Alone, Ignored;

    /// cloud-init [cannot read](disk-images.md#cloud-init) `image.cloudInitFile`. Correct it on all hosts.
    UserDataIgnored = "user-data-ignored", Notice, Alone, Ignored;

    /// A [USB device](disk-images.md#usb-devices) of a running guest is unplugged, or QEMU cannot open it.
    UsbDeviceMissing = "usb-device-missing", Error, Alone, Fault;

    /// A [file system that Blixard writes to](notifications.md#disk-space) is 90 % full. The notice clears below 85 %.
    DiskSpaceLow = "disk-space-low", Notice, Alone, Fault, rule: HostWarning;

    /// A file system with volumes, or its quota, is [full](volumes.md#full-disks).
    DiskFull = "disk-full", Error, Alone, Fault, family: Disk;

    /// A [disk with volumes](volumes.md#failed-disks) returns IO errors, or is read-only.
    DiskFailed = "disk-failed", Error, Alone, Fault, family: Disk;

    /// The disk with the host's VMs [hangs](volumes.md#failed-disks).
    DiskHanging = "disk-hanging", Error, Alone, Fault, family: Disk;

    /// The instance's [shared storage](shared-storage.md#a-missing-or-hanging-mount) is missing or hangs on its host.
    SharedStorageUnavailable = "shared-storage-unavailable", Error, Alone, Fault;

    /// The host has mounted [another storage](shared-storage.md#one-storage-for-all-hosts) than the VMs have used.
    SharedStorageMismatch = "shared-storage-mismatch", Error, Alone, Fault;

    /// The VM user cannot read the directory of a [read-only share](vms.md#read-only-shares), or it was replaced.
    ShareUnavailable = "share-unavailable", Error, Alone, Fault;

    /// The instance has a [reserved address](networks.md#reserved-addresses).
    AddressConflict = "address-conflict", Error, Alone, Fault;

    /// The guest has configured the address of a host. Its claims are [dropped](networks.md#anti-spoofing).
    HostAddressClaimed = "host-address-claimed", Error, Alone, Fault;

    /// The guest has [sent from an address that is not its own](networks.md#anti-spoofing), or acted as a DHCP server
    /// or router.
    SpoofingDetected = "spoofing-detected", Notice, Alone, Ignored;

    /// In the last five minutes, the VM had more UDP flows than its [firewall](firewalls.md) tracks.
    FirewallFlowsFull = "firewall-flows-full", Notice, Alone, Ignored;

    /// nftables rejects the filters of a host's taps, for example on a kernel without `nf_tables`.
    AntiSpoofingFailed = "anti-spoofing-failed", Error, Alone, Fault;

    /// A host cannot set up a private network, and starts none of its VMs; or only its DNS and DHCP server fails.
    NetworkUnavailable = "network-unavailable", Error, Alone, Fault;

    /// The host has no IPv4 default route, so guests on a private network with NAT cannot reach the internet from
    /// there.
    NoIpv4Route = "no-ipv4-route", Notice, Alone, Ignored;

    /// A bridge or a macvtap link of the host has [no carrier](networks.md#lost-carrier).
    UplinkDown = "uplink-down", Error, Alone, Fault;

    /// Private networks [lose all packets, or large ones](../how-to/use-rented-servers.md#check-the-paths), between two
    /// hosts.
    TunnelBroken = "tunnel-broken", Error, Alone, Fault, family: AnySubject;

    /// Large packets of private networks travel in fragments.
    TunnelFragments = "tunnel-fragments", Notice, Alone, Ignored;

    /// A [service](services.md) has no ready replica, or none has booted with its address.
    ServiceUnavailable = "service-unavailable", Error, OwnHost, Consequence, hint: Covered;

    /// A host cannot forward a service or has not released a floating address, another machine uses that address, its
    /// provider does not confirm it, or a replica does not respond or lacks the service's address. Or no replica is
    /// ready, and the service uses those that fail only the default check.
    ServiceDegraded = "service-degraded", Error, Alone, Fault;

    /// No reachable host serves a floating address, or its provider has not routed it there.
    FloatingAddressDown = "floating-address-down", Error, OwnHost, Consequence;

    /// A host cannot install the [firewalls](firewalls.md), its [forwarding filter](private-networks.md#forwarding) or
    /// the rules for [login ports](firewalls.md#the-login-port) and [user networking](networks.md#user-networking), or
    /// a VM with a firewall has an interface other than a tap.
    FirewallNotEnforced = "firewall-not-enforced", Error, Alone, Fault;

    /// A configured target has no recent [backup](../how-to/back-up-volumes.md) of the instance's volumes.
    BackupOverdue = "backup-overdue", Error, Alone, Fault;

    /// The last backup to a configured target failed or was interrupted, or its last verification could not read the
    /// target. The next successful backup clears it.
    BackupFailed = "backup-failed", Notice, Alone, Fault, rule: BackupProblem;

    /// A verification, restore or prune has found [damage](../how-to/verify-backups.md#repair-a-restic-repository).
    BackupDamaged = "backup-damaged", Error, Alone, Fault, rule: BackupProblem;

    /// A configured target lacks the instance's latest backup, or no longer exists.
    BackupMissing = "backup-missing", Error, Alone, Fault, rule: BackupProblem;

    /// Old backups could not be removed, or the host's last prune failed, as in an
    /// [append-only repository](backups.md#shared-restic-repositories).
    BackupRetentionFailed = "backup-retention-failed", Notice, Alone, Fault, rule: BackupProblem;

    /// The last [boot test](../how-to/verify-backups.md#test-that-a-backup-boots) has failed. A passed test of that
    /// backup or a later one clears it.
    BackupTestFailed = "backup-test-failed", Error, Alone, Fault, rule: BackupProblem;

    /// The last boot test has ended [without a result](test-copies.md#results).
    BackupUntested = "backup-untested", Notice, Alone, Fault;

    /// An image that the instance uses was deleted, emptied or [truncated](backups.md#truncated-images), or is a link
    /// to a missing file. Its backups fail. [Recover it](../how-to/recover-volumes.md#recover-a-missing-image) before
    /// you stop the guest. A replicated VM reports `volume-damaged` instead.
    VolumeMissing = "volume-missing", Error, Alone, Fault;

    /// The host offers no disk space, because its directory for volumes is on a tmpfs.
    /// [Mount a disk there](volumes.md#what-must-persist), or set `settings.node.allow_volatile_data`.
    VolumesInMemory = "volumes-in-memory", Notice, Alone, Fault;

    /// The instance's directory has an image that its runner does not use, as after a
    /// [rename](../how-to/change-volumes.md#rename-a-volume).
    VolumeUnused = "volume-unused", Error, Alone, Fault;

    /// An image is [smaller](../how-to/change-volumes.md#resize-a-volume) than its runner declares.
    VolumeTooSmall = "volume-too-small", Error, Alone, Fault;

    /// The images of a prebuilt runner are larger than both the runner and `diskMiB` declare.
    VolumeUnreserved = "volume-unreserved", Error, Alone, Fault;

    /// A host has the volumes of an instance that is not declared, or is declared without volumes. You can
    /// [give them to another VM](../how-to/rename-or-clone-a-vm.md#replace-the-data-of-a-vm).
    VolumesKept = "volumes-kept", Notice, Alone, Ignored;

    /// An image differs from its [`size`](../how-to/change-volumes.md#resize-a-volume), or the images of a prebuilt
    /// runner differ from `diskMiB`.
    VolumeSizeMismatch = "volume-size-mismatch", Notice, Alone, Ignored;

    /// An image of a replicated VM is [missing, shortened, replaced or unreadable](replication.md#damaged-images) on
    /// its primary.
    VolumeDamaged = "volume-damaged", Error, Alone, Fault, family: Replication;

    /// The copies [differed for no known reason](replication.md#two-versions), and the standby has set its version
    /// aside.
    VolumeConflict = "volume-conflict", Error, Alone, Fault;

    /// A power loss or a disk error may have cost the standby's copy some writes. A resync clears it.
    CopyUnclean = "copy-unclean", Notice, Alone, SlowConsequence, family: Replication;

    /// No second host could run a [replicated](../how-to/replicate-volumes.md) VM, or its volumes have no data yet, so
    /// there is no copy.
    StandbyMissing = "standby-missing", Error, OwnHost, SlowConsequence, family: Replication, rule: StandbyUnusable;

    /// The standby's copy [lacks writes](replication.md#when-the-copy-is-out-of-sync), so the VM cannot fail over.
    StandbyOutOfSync = "standby-out-of-sync", Notice, OwnHost, SlowConsequence, family: Replication;

    /// The standby is cordoned, drained or otherwise [unable to start the VM](replication.md#when-a-host-fails).
    StandbyUnavailable = "standby-unavailable", Notice, OwnHost, Consequence, family: Replication;

    /// The standby has no room for the VM's CPUs, memory or disk.
    StandbyUnreserved = "standby-unreserved", Error, Alone, Consequence, family: Replication, rule: StandbyUnusable;

    /// The host with the volumes is unreachable, and no copy is in sync. If it is lost,
    /// [accept the older copy](../how-to/recover-volumes.md#accept-an-older-copy) or
    /// [restore a backup](../how-to/restore-a-backup.md).
    PrimaryLost = "primary-lost", Error, OwnHost, Consequence, family: Replication;

    /// A VM with manual failover has an in-sync copy, and its host is unreachable.
    FailoverUnconfirmed = "failover-unconfirmed", Error, OwnHost, Consequence, family: Replication;

    /// Neither the standby nor a quorum responds, so the guest's [writes wait](replication.md#stalls). The VM's host
    /// reports this even without a quorum.
    WritesWaiting = "writes-waiting", Error, OwnHostOrQuorum, Consequence, hint: Covered;

    /// A [move with volumes](../how-to/move-volumes.md) cannot continue, or a drain has stopped a VM whose standby
    /// cannot take it.
    MoveStuck = "move-stuck", Error, Alone, Fault;

    /// For 30 seconds, a host has not confirmed that it has resumed a guest after a
    /// [live migration](live-migration.md#failures).
    MigrationStuck = "migration-stuck", Error, Alone, Fault;

    /// A guest from a disk image [still runs on an earlier QEMU](disk-images.md#updates), which may lack security
    /// fixes.
    HypervisorOutdated = "hypervisor-outdated", Notice, Alone, Ignored;

    /// A host cannot fetch a VM's runner, or the one that it booted from before a live update, so the VM
    /// [cannot start or migrate there](../concepts/scheduling.md#runners).
    RunnerMissing = "runner-missing", Notice, Alone, Transient, family: AnySubject;

    /// The bridge in the host's `vms.bridge` does not exist, so no VM with a tap on it is placed there.
    BridgeMissing = "bridge-missing", Notice, Alone, Transient;

    /// The cluster has the saved files of removed instances. Declare the VM again to use them, or run
    /// `blixard volume delete-saved-files`.
    SavedFilesKept = "saved-files-kept", Notice, Alone, Ignored;

    /// The cluster keeps the saved files of 1,000 removed instances, so those of further instances are deleted with
    /// them. Delete some.
    SavedFilesFull = "saved-files-full", Error, Alone, Fault;

    /// The instance's [saved files](../how-to/provide-secrets-and-files.md#persist-small-files) exceed the size limit
    /// and are no longer saved.
    SavedFilesTooLarge = "saved-files-too-large", Error, Alone, Fault;

    /// A [schedule or retry](tasks.md#stuck-schedules) cannot continue: a run is on an unreachable host, fits on no
    /// host or does not stop, or the queue is full.
    TaskStuck = "task-stuck", Error, Alone, Fault;

    /// The last run of a schedule is recorded in the future.
    TaskClockSkew = "task-clock-skew", Notice, Alone, Fault;

    /// QEMU has refused the instance's [disk limits](usage.md#disk-limits), so they are not in force.
    DiskLimitFailed = "disk-limit-failed", Error, Alone, Fault;

    /// A [notification](notifications.md) target or the heartbeat fails, one of its files is unusable, or the leader
    /// has no targets.
    NotificationFailed = "notification-failed", Notice, Alone, Fault, family: AnySubject;
}
