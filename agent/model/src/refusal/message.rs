//! The text of refusals for users. It is never stored, so any release may reword it.

use std::fmt;

use super::{InstanceList, NodeRef, Refusal};
use crate::types::{Availability, NodeName};

/// The hint that follows [`vm_not_found`].
pub const LIST_VMS_HINT: &str = "list the VMs with `blixard vm ls`";

/// Returns the message for an unknown VM, which the CLI and the API also use. `name` may be unvalidated input.
pub fn vm_not_found(name: &str) -> String {
    format!("there is no VM {}", name.escape_debug())
}

impl Refusal {
    /// Returns what was refused and why.
    pub fn message(&self) -> String {
        match self {
            Self::StaleDecision { decided, committed } => format!(
                "the leader changed: the decision was made in term {decided} and committed in term \
                 {committed}"
            ),
            Self::DecisionWithoutTerm => "the decision does not state the term of its leader".to_owned(),
            Self::NoCluster => "the cluster is not bootstrapped yet".to_owned(),
            Self::AlreadyBootstrapped { cluster } => format!("cluster {cluster} is already bootstrapped"),
            Self::LevelAlreadyReached { level } => format!("the cluster is already at feature level {level} or later"),
            Self::StaleStateHash { index } => format!("the consistency check at log entry {index} has been superseded"),
            Self::AgentTooOld { node, level, supported } => format!(
                "the agent of {node} is too old: the cluster is at feature level {level}, and the agent \
                 supports at most {supported}"
            ),
            Self::NodeNameTaken { node, address } => format!("the name {node} is taken by another host, at {address}"),
            Self::TooManyNodes { max } => format!("the cluster has reached the limit of {max} hosts"),
            Self::KeyNotDeclared { node, .. } => format!("the manifest declares no key for {node}"),
            Self::KeyMismatch { node, key } => {
                format!("the manifest declares a different key for {node}: the host presented {key}")
            }
            Self::DeclaredKeyRequired { node } => {
                format!("the manifest declares a key for {node}, so the host can join only with that key")
            }
            Self::RejoinNotMember { node } => {
                format!("cannot rejoin: {node} is no longer a member of the cluster with this key")
            }
            Self::RejoinSameEpoch { node, epoch } => {
                format!("cannot rejoin: {node} discarded its data from the current cluster epoch, {epoch}")
            }
            Self::AlreadyRejoined { node } => format!("{node} has already rejoined the cluster"),
            Self::NotRejoined { node } => format!("host {node} has not rejoined the cluster"),
            Self::InvalidTokenTtl => "a token's lifetime must be between 1 minute and 30 days".to_owned(),
            Self::TokenExists { token } => format!("token {token} already exists"),
            Self::TooManyTokens { max } => format!("the cluster has reached the limit of {max} unused tokens"),
            Self::TokenNotFound { token } => format!("there is no token {token}"),
            Self::TokenNotRevocable { token, node } => {
                format!("cannot revoke token {token}: host {node} has joined with it")
            }
            Self::TokenUnknown { token } => format!("token {token} is unknown to this cluster"),
            Self::TokenSecretMismatch { token } => format!("token {token} has the wrong secret"),
            Self::TokenExpired { token } => format!("token {token} has expired"),
            Self::TokenRevoked { token } => format!("token {token} was revoked"),
            Self::TokenUsed { token, node } => {
                format!("token {token} was already used by host {node}, and tokens are single-use")
            }
            Self::NotAMember { node } => format!("host ID {node} is not a member of this cluster"),
            Self::AlreadyServer { node } => format!("{node} is already a server"),
            Self::NodeIsWorker { node } => format!("{node} cannot become a server: its role is worker"),
            Self::RemovalInProgress { node } => {
                format!("{node} is being removed, and only one host can be removed at a time")
            }
            Self::LastNode { node } => format!("{node} is the only host in the cluster and cannot be removed"),
            Self::RemoveReachableAsDead { node } => format!("{node} is reachable, so it cannot be removed as dead"),
            Self::RemoveAbsent { node } | Self::ConfirmAbsentAsDead { node } => {
                format!("{node} has not rejoined since the cluster was recovered, and may still run VMs")
            }
            Self::RemoveUnreachable { node, instances } if instances.first.is_empty() => {
                format!("{node} is unreachable, and may still run a task or hold a floating address")
            }
            Self::RemoveUnreachable { node, instances } => {
                format!("{node} is unreachable, and may still run {instances}")
            }
            Self::RemovalLosesVolumes { node, instances } => {
                format!("the volumes of {instances} are on {node} and would be lost")
            }
            Self::NodeNotLeaving { node } => format!("{node} is not being removed"),
            Self::NodeNotEmpty { node } => format!("{node} still has VMs or tasks"),
            Self::AvailabilityOfLeavingNode { node } => {
                format!("{node} is being removed, so it cannot be cordoned, drained or uncordoned")
            }
            Self::NoRollingReboot => "no rolling reboot is in progress".to_owned(),
            Self::RebootOutOfOrder { node } => format!("host {node} is not next in the rolling reboot"),
            Self::StaleArm { node, epoch, expected } => {
                format!("{node} is at epoch {epoch}, so the request to arm it after {expected} is stale")
            }
            Self::StaleFence { node, epoch } => format!("cannot fence {node}: it is not armed at epoch {epoch}"),
            Self::FailoverFrozen => "failover is frozen".to_owned(),
            Self::FailoverNotFrozen => "failover is not frozen, so there is nothing to resume".to_owned(),
            Self::NodeNotDead { node } => format!("host {node} is reachable, so it cannot be declared dead"),
            Self::RotationInProgress => "the cluster's CA is already being rotated".to_owned(),
            Self::CaUnchanged => "this certificate is already the cluster's CA".to_owned(),
            Self::SecretChanged => "the cluster secret was rotated during the request".to_owned(),
            Self::CaKeyChanged => "the CA key changed during the request".to_owned(),
            Self::InvalidSeal => "the CA keys are not sealed with a single cluster secret".to_owned(),
            Self::NextSecretMissing { servers } => {
                format!("these servers have not reported the next cluster secret: {}", names(servers))
            }
            Self::UserExists { user } => format!("user {user} already exists"),
            Self::TooManyUsers { max } => format!("the cluster has reached the limit of {max} users"),
            Self::CredentialInUse { user } => format!("user {user} has the same certificate or password"),
            Self::UserNotFound { user } => format!("there is no user {user}"),
            Self::InvalidManifest { path, reason } => format!("invalid manifest: {path}: {reason}"),
            Self::InvalidVm { path, reason } => format!("invalid VM: {path}: {reason}"),
            Self::NoPendingManifest { node } => format!("host {node} has no pending manifest"),
            Self::NoEarlierManifest => "there is no earlier manifest to roll back to".to_owned(),
            Self::ManifestNameConflict { vm } => {
                format!("the manifest declares {vm}, but a VM with that name was created on the command line")
            }
            Self::ManifestRunnerConflict { vm, runner, owner } => format!(
                "the manifest declares {vm} with {runner}, which is the runner of {owner}, a VM created on \
                 the command line"
            ),
            Self::VmNotFound { vm } => vm_not_found(vm.as_str()),
            Self::VmExists { vm } => format!("VM {vm} already exists"),
            Self::VmOwnedByManifest { vm } => format!("the manifest declares {vm}, so only the manifest can change it"),
            Self::TooManyVms { max } => format!("the cluster has reached the limit of {max} VMs"),
            Self::RunnerInUse { runner, owner, .. } => {
                format!("{runner} is the runner of {owner}, and VMs cannot share a runner's name, tap and socket")
            }
            Self::RolloutFinished { vm } => format!("this rollout of {vm} has finished"),
            Self::NoPendingUpdate { vm } => format!("{vm} has no pending update"),
            Self::AlreadyRolledBack { vm } => format!("a rollback of {vm} is already in progress or complete"),
            Self::UpdateGoesBack { vm } => {
                format!("cannot update {vm}: it has moved on from the declared runner to another one")
            }
            Self::NoRollbackTarget { vm } => {
                format!("cannot roll back {vm}: it is stopped or has no earlier configuration")
            }
            Self::InstanceNotDesired { instance } => format!("{instance} is stopped or not declared"),
            Self::StaleGeneration { instance, current, requested } => {
                format!("{instance} is at generation {current}, so generation {requested} is stale")
            }
            Self::InstanceStillPlaced { instance, node } => {
                format!("{instance} may still run on host {node} and must stop there first")
            }
            Self::InstanceNotPlaced { instance } => format!("{instance} is not placed on any host"),
            Self::VolumesElsewhere { instance, node } => format!("the volumes of {instance} are on host {node}"),
            Self::NodeAbsent { node } => format!("the VMs on host {node} are unknown since the cluster was recovered"),
            Self::NodeUnschedulable { node, availability } => format!("host {node} is {availability}"),
            Self::DiskStalled { node } => format!("the disk of host {node} has stalled"),
            Self::NodeNotRegistered { node } => format!("host {node} has not registered"),
            Self::NodeLeaving { node } => format!("host {node} is being removed"),
            Self::NodeUnreachable { node } => format!("host {node} is unreachable"),
            Self::NodeNotArmed { node } => format!("the fence of {node} is not armed"),
            Self::NodeEpochMismatch { node, epoch, expected } => {
                format!("{node} is armed at epoch {epoch}, but the placement is from epoch {expected}")
            }
            Self::InsufficientCapacity { node } => format!("host {node} does not have enough free CPU, memory or disk"),
            Self::BelowMinAvailable { instance, ready, min_available, awaited } => format!(
                "cannot stop {instance}: {awaited} is not ready, which leaves {ready} of the {min_available} ready \
                 replicas that minAvailable requires\nhint: see `blixard explain {awaited}`; to accept the downtime, \
                 move or restart {instance} with --force"
            ),
            Self::ReplicaWarmingUp { instance, awaited } => format!(
                "cannot stop {instance} yet: {awaited} has not been running for minHealthySeconds\nhint: try again \
                 after that time"
            ),
            Self::Copy { instance, why } => why.message(instance),
            Self::Migration { instance, why } => why.message(instance),
            Self::AntiAffinity { instance, other, node } => {
                format!("cannot place {instance} on {node}: it must not share a host with {other}")
            }
            Self::WouldStayDown { instance } => format!(
                "cannot stop {instance}: it could not start with its current configuration\nhint: see `blixard explain \
                 {instance}`; to accept the downtime, move or restart it with --force"
            ),
            Self::TooManyVcpus { node, vcpus, cpus } => {
                format!("cannot run {vcpus} vCPUs on host {node}: it has only {cpus} CPUs")
            }
            Self::NoFreeAddress { instance, network } => {
                format!("network {network} has no address left for {instance}")
            }
            Self::MoveNotPlaced { instance } => format!("cannot move {instance}: it is not placed on any host"),
            Self::MoveToSameNode { instance, node } => format!("{instance} is already on host {node}"),
            Self::MoveLosesVolumes { instance, node } => {
                format!("the volumes of {instance} are on host {node} and do not move with the VM")
            }
            Self::MoveWithoutLease { instance, node } => {
                format!("host {node} has no lease, and {instance} requires one")
            }
            Self::RestartNotDesired { instance } => format!("cannot restart {instance}: it is stopped or not declared"),
            Self::RestartNotRunning { instance } => format!("cannot restart {instance}: it is not running"),
            Self::SavedFilesFromOtherNode { instance } => {
                format!("cannot save the files of {instance}: it is not placed on this host")
            }
            Self::SavedFilesTooLarge { instance, bytes, max } => {
                format!("cannot save the files of {instance}: {bytes} bytes exceed the limit of {max}")
            }
            Self::SavedFilesOutdated { instance } => format!("{instance} has already saved newer files"),
            Self::TooManyVolumeDirectories { max } => format!("a host can report at most {max} volume directories"),
            Self::TaskWithoutCommand => "the task has no command".to_owned(),
            Self::TaskCommandTooLong { max } => format!("the task's command line exceeds {max} bytes"),
            Self::TaskCommandContainsNul => "the task's command line contains a NUL byte".to_owned(),
            Self::TaskWithoutResources => "a task requires at least 1 CPU and 1 MiB of memory".to_owned(),
            Self::TooManyRetries { max } => format!("a task can have at most {max} retries"),
            Self::TaskLabelsTooLong { max } => format!("the task's labels exceed {max} bytes"),
            Self::TaskAlreadySubmitted { name } => format!("this scheduled run of {name} was already submitted"),
            Self::TaskNotDue { name } => {
                format!("{name} is not due yet: the clock of the host that submitted it is ahead")
            }
            Self::TaskQueueFull => {
                "too many tasks are queued or running, or their command lines are too long".to_owned()
            }
            Self::TooManyTasks { max } => format!("the cluster has reached the limit of {max} queued or running tasks"),
            Self::TaskNotFound { task } => format!("there is no {task}"),
            Self::PlaceUnknownTask { task } => format!("cannot place {task}: it does not exist"),
            Self::TaskAlreadyPlaced { task } => format!("{task} is already placed"),
            Self::TaskFinished { task, exit } => format!("{task} has already finished: {exit}"),
            Self::TaskNotFinished { task } => format!("{task} has not finished"),
            Self::TaskNotTimedOut { task } => format!("{task} has not exceeded its timeout"),
        }
    }

    /// Returns the next step, if there is one.
    pub fn hint(&self) -> Option<String> {
        Some(match self {
            Self::AgentTooOld { node, .. } => format!("upgrade Blixard on {node}"),
            Self::NodeNameTaken { node, .. } => {
                format!("rename this host, or run `blixard node replace {node}` if it is the same host, reinstalled")
            }
            Self::KeyNotDeclared { node, key } => format!("set nodes.{node}.publicKey to {key} and apply the manifest"),
            Self::KeyMismatch { node, .. } => {
                format!("correct node.key_file on the host, or nodes.{node}.publicKey in the manifest")
            }
            Self::DeclaredKeyRequired { node } => format!(
                "set node.key_file on the host and remove its other credentials, or remove nodes.{node} from \
                 the manifest"
            ),
            Self::RejoinNotMember { node } | Self::RejoinSameEpoch { node, .. } | Self::AlreadyRejoined { node } => {
                format!(
                    "move raft/ out of the data directory, start the agent, and run `blixard node replace {node}` \
                 on another host"
                )
            }
            Self::InvalidTokenTtl => "choose another --ttl".to_owned(),
            Self::TooManyTokens { .. } => "revoke a token with `blixard token revoke ID`".to_owned(),
            Self::TokenNotFound { .. } => "list the tokens with `blixard token ls`".to_owned(),
            Self::TokenNotRevocable { .. } => "remove the host with `blixard node remove`".to_owned(),
            Self::TokenUnknown { .. }
            | Self::TokenSecretMismatch { .. }
            | Self::TokenExpired { .. }
            | Self::TokenRevoked { .. }
            | Self::TokenUsed { .. } => {
                "create a token with `blixard token create` and put it in cluster.token_file".to_owned()
            }
            Self::RemovalInProgress { .. } => "wait until the removal has finished".to_owned(),
            Self::RemoveReachableAsDead { .. } => {
                "shut the host down first, or omit --dead to move its VMs to other hosts".to_owned()
            }
            Self::RemoveAbsent { .. } => {
                "let the host rejoin first, or pass --dead if it is permanently down and runs nothing".to_owned()
            }
            Self::RemoveUnreachable { .. } => "pass --dead if the host is permanently down and runs nothing".to_owned(),
            Self::RemovalLosesVolumes { .. } => {
                "move them first with `blixard vm move INSTANCE --to HOST`, restore them if the host is dead, or pass \
                 --abandon-volumes to abandon them"
                    .to_owned()
            }
            Self::MoveLosesVolumes { .. } => {
                "upgrade all hosts, so that volumes can move, or pass --abandon-volumes to abandon them".to_owned()
            }
            Self::FailoverFrozen => "run `blixard cluster resume`".to_owned(),
            Self::NodeNotDead { .. } => "shut the host down first".to_owned(),
            Self::ConfirmAbsentAsDead { node } => {
                format!("if the host is permanently down, run `blixard node remove {node} --dead`")
            }
            Self::RotationInProgress => "`blixard status` lists the hosts that the rotation is waiting for".to_owned(),
            Self::SecretChanged | Self::CaKeyChanged => "try again".to_owned(),
            Self::NextSecretMissing { .. } => {
                "set cluster.next_secret_file (services.blixard.nextClusterSecretFile) to the same secret on \
                 every server; a lost server no longer counts once it is replaced"
                    .to_owned()
            }
            Self::UserExists { user } => {
                format!("to change the role or the credentials, run `blixard user rm {user}` first")
            }
            Self::TooManyUsers { .. } => "remove a user with `blixard user rm`".to_owned(),
            Self::UserNotFound { .. } => "list the users with `blixard user ls`".to_owned(),
            Self::ManifestNameConflict { vm } => {
                format!("run `blixard vm rm {vm}`, or declare the VM under another name")
            }
            Self::ManifestRunnerConflict { vm, owner, .. } => {
                format!("run `blixard vm rm {owner}`, or give {vm} its own runner")
            }
            Self::VmNotFound { .. } | Self::InstanceNotDesired { .. } | Self::RestartNotDesired { .. } => {
                LIST_VMS_HINT.to_owned()
            }
            Self::VmExists { vm } => format!(
                "choose another name, or inspect the VM with `blixard vm show {vm}` and remove it with \
                 `blixard vm rm {vm}`"
            ),
            Self::VmOwnedByManifest { .. } => "edit the manifest and apply it, or choose another name".to_owned(),
            Self::TooManyVms { .. } => "remove a VM first".to_owned(),
            Self::RunnerInUse { vm, .. } => format!("give {vm} its own runner"),
            Self::NoPendingUpdate { vm } => format!("run `blixard explain {vm}` to see its state"),
            Self::AlreadyRolledBack { .. } => "run `blixard status` to see its state".to_owned(),
            Self::UpdateGoesBack { vm } => {
                format!("see `blixard status`; `blixard vm rollback {vm}` starts the declared runner on this data")
            }
            Self::NoRollbackTarget { .. } => "declare the VM with its previous configuration".to_owned(),
            Self::NodeAbsent { node } => {
                format!("let the host rejoin, or run `blixard node remove {node} --dead` if it is permanently down")
            }
            Self::NodeUnschedulable { node, availability: Availability::Rebooting } => {
                format!("wait until {node} has rebooted")
            }
            Self::NodeUnschedulable { node, .. } => format!("run `blixard node uncordon {node}`"),
            Self::DiskStalled { node } => format!("try again, or look for disk errors in `journalctl -k` on {node}"),
            Self::NoFreeAddress { .. } => "extend the network's address range".to_owned(),
            Self::MoveNotPlaced { instance } => format!("run `blixard explain {}` to see why", instance.vm),
            Self::MoveWithoutLease { .. } => "wait until `blixard status` shows a lease for the host".to_owned(),
            Self::RestartNotRunning { instance } => format!("run `blixard explain {instance}` to see why"),
            Self::TaskQueueFull | Self::TooManyTasks { .. } => "try again when a task has finished".to_owned(),
            Self::TaskNotFound { .. } => "list the tasks with `blixard task ls`".to_owned(),
            Self::TaskNotFinished { task } => format!("cancel it first with `blixard task cancel {task}`"),
            Self::Copy { instance, why } => return why.hint(instance),
            Self::Migration { instance, why } => return why.hint(instance),
            _ => return None,
        })
    }

    /// Returns the message and the hint on one line, for logs and for text that is embedded in other text.
    pub fn one_line(&self) -> String {
        let message = self.message();
        match self.hint() {
            Some(hint) => format!("{message}; hint: {hint}"),
            None => message,
        }
    }
}

/// Writes the message, and the hint on a line of its own.
impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message())?;
        self.hint().map_or(Ok(()), |hint| write!(f, "\nhint: {hint}"))
    }
}

impl fmt::Display for NodeRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.name {
            Some(name) => write!(f, "{name}"),
            None => write!(f, "ID {}", self.id),
        }
    }
}

impl fmt::Display for InstanceList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.first.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
        match self.more {
            // The node runs nothing but tasks.
            _ if first.is_empty() => f.write_str("a task"),
            0 => f.write_str(&first),
            more => write!(f, "{first} and {more} more"),
        }
    }
}

fn names(nodes: &[NodeName]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
