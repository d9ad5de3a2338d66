//! The sentences that `apply` stores for refusals at feature levels 1 to 6.

use blixard_model::refusal::{InstanceList, NodeRef, Refusal};
use blixard_model::types::{Availability, Exit, NodeName};

use super::LegacyText;

const NEW_TOKEN: &str = "make another with `blixard token create`, and put it into cluster.token_file";
const REPLACE_NODE: &str = "move raft/ in the data directory away, start the agent, and give it the old one's place \
                            with `blixard node replace NAME` on another host: it joins as a new node";

impl LegacyText for Refusal {
    fn legacy_text(&self) -> String {
        match self {
            Self::StaleDecision { decided, committed } => {
                format!("decided in term {decided}, committed in term {committed}: its leader was deposed")
            }
            Self::DecisionWithoutTerm => "a decision without the term of the leader that made it".to_owned(),
            Self::NoCluster => "there is no cluster yet".to_owned(),
            Self::AlreadyBootstrapped { cluster } => format!("this is cluster {cluster} already"),
            Self::LevelAlreadyReached { level } => format!("the cluster is at level {level} or a newer one already"),
            Self::StaleStateHash { index } => format!("the states after entry {index} are no longer compared"),
            Self::AgentTooOld { node, level, supported } => format!(
                "the agent of {node} is too old: the cluster is at feature level {level}, and it understands \
                 {supported} at most: upgrade it"
            ),
            Self::NodeNameTaken { node, address } => format!(
                "the name {node} is taken by another host, at {address}: give this one another name, or, if \
                 it is that host made anew, let it take the place of the old one: `blixard node replace \
                 {node}`"
            ),
            Self::TooManyNodes { max } => format!("the cluster has {max} nodes, which is the most"),
            Self::KeyNotDeclared { node, key } => format!(
                "the manifest declares no key for {node}: set nodes.{node}.publicKey to {key} in it, and \
                 apply it"
            ),
            Self::KeyMismatch { node, key } => format!(
                "the manifest declares another key for {node} than {key}, which this host has: correct \
                 node.key_file on it, or nodes.{node}.publicKey in the manifest"
            ),
            Self::DeclaredKeyRequired { node } => format!(
                "the manifest declares a key for {node}, which is let in by that alone: set node.key_file on \
                 it, and no other credential, or remove nodes.{node} from the manifest"
            ),
            Self::RejoinNotMember { node } => {
                format!("{node}, with the key of this host, is no member of the cluster any more: {REPLACE_NODE}")
            }
            Self::RejoinSameEpoch { node, epoch } => {
                format!("{node} gave up what it had of this very epoch of the cluster, {epoch}: {REPLACE_NODE}")
            }
            Self::AlreadyRejoined { node } => format!("{node} has rejoined the cluster already: {REPLACE_NODE}"),
            Self::NotRejoined { node } => format!("node {} has not rejoined the cluster", node.id),
            Self::InvalidTokenTtl => {
                "a token is good for a minute at least, and for 30 days at most: choose another --ttl".to_owned()
            }
            Self::TokenExists { token } => format!("there is a token {token} already"),
            Self::TooManyTokens { max } => {
                format!("there are {max} unused tokens, which is the most: revoke one with `blixard token revoke ID`")
            }
            Self::TokenNotFound { token } => format!("there is no token {token} (any more): see `blixard token ls`"),
            Self::TokenNotRevocable { token, node } => format!(
                "the token {token} was used: {} has joined with it; to take that out, see `blixard node \
                 remove`",
                node_text(node)
            ),
            Self::TokenUnknown { token } => format!("this cluster knows no token {token}: {NEW_TOKEN}"),
            Self::TokenSecretMismatch { token } => {
                format!("the secret in the token {token} is not the one that it was made with: {NEW_TOKEN}")
            }
            Self::TokenExpired { token } => format!("the token {token} has expired: {NEW_TOKEN}"),
            Self::TokenRevoked { token } => format!("the token {token} was revoked: {NEW_TOKEN}"),
            Self::TokenUsed { token, node } => format!(
                "the token {token} was used already, by {}, and each is good for once: {NEW_TOKEN}",
                node_text(node)
            ),
            Self::NotAMember { node } => format!("node {node} is not a member of this cluster"),
            Self::AlreadyServer { node } => format!("{node} is a server already"),
            Self::NodeIsWorker { node } => format!("{node} is declared a worker"),
            Self::RemovalInProgress { node } => {
                format!("{node} is being removed: wait until it is gone, one node goes at a time")
            }
            Self::LastNode { node } => format!("{node} is the only node: a cluster without one would be none"),
            Self::RemoveReachableAsDead { node } => format!(
                "{node} answers, so it isn't dead: shut it down first, or leave out --dead, and what it runs \
                 is moved"
            ),
            Self::RemoveAbsent { node } => format!(
                "what {node} runs is not known since the cluster began anew: let it rejoin first, or, if it \
                 is gone for good, and nothing runs on it, say so with --dead"
            ),
            Self::RemoveUnreachable { node, instances } => format!(
                "{node} does not answer, and may still run {}: if it is gone for good, and nothing runs on \
                 it, say so with --dead",
                list_text(instances)
            ),
            Self::RemovalLosesVolumes { node, instances } => format!(
                "the volumes of {} are on {node}, and are lost with it: to give them up, say so with \
                 --abandon-volumes",
                list_text(instances)
            ),
            Self::NodeNotLeaving { node } => format!("{node} is not being removed"),
            Self::NodeNotEmpty { node } => format!("{node} still has something to run"),
            Self::AvailabilityOfLeavingNode { node } => format!("{node} is being removed: it is emptied for good"),
            Self::NoRollingReboot => "no host is to reboot".to_owned(),
            Self::RebootOutOfOrder { node } => format!("node {} isn't the next to reboot", node.id),
            Self::StaleArm { node, epoch, expected } => {
                format!("{node} is at epoch {epoch}, so arming it after {expected} is stale")
            }
            Self::StaleFence { node, epoch } => format!("{node} is not armed at epoch {epoch} any more"),
            Self::FailoverFrozen => "takeover is frozen: `blixard cluster resume` lets it go on".to_owned(),
            Self::FailoverNotFrozen => "takeover is not frozen: there is nothing to resume".to_owned(),
            Self::NodeNotDead { node } => format!("{} answers, so it isn't dead: shut it down first", node_text(node)),
            Self::ConfirmAbsentAsDead { node } => format!(
                "what {node} runs is not known since the cluster began anew: if it is gone for good, remove \
                 it: `blixard node remove {node} --dead`"
            ),
            Self::RotationInProgress => {
                "the cluster's authority is being rotated: `blixard status` says for whom that waits".to_owned()
            }
            Self::CaUnchanged => "this is the cluster's authority already".to_owned(),
            Self::SecretChanged => "the cluster secret was rotated meanwhile: try again".to_owned(),
            Self::CaKeyChanged => "the key of the cluster's authority has changed meanwhile: try again".to_owned(),
            Self::InvalidSeal => "the key of the cluster's authority is not sealed with one cluster secret".to_owned(),
            Self::NextSecretMissing { servers } => format!(
                "not every server has said that it has this next cluster secret: {}. Set \
                 cluster.next_secret_file (services.blixard.nextClusterSecretFile) there, to the same secret \
                 as here; a server that is lost is no server any more once another has taken its place",
                names(servers)
            ),
            Self::UserExists { user } => format!(
                "there is a user {user} already: for another role or new secrets, run `blixard user rm \
                 {user}` first"
            ),
            Self::TooManyUsers { max } => format!("a cluster has {max} users at most: remove one by `blixard user rm`"),
            Self::CredentialInUse { user } => format!("{user} has the same certificate or password"),
            Self::UserNotFound { user } => format!("there is no user {user}: see `blixard user ls`"),
            Self::InvalidManifest { path, reason } => {
                format!("the manifest is wrong at {path}: {}", reason.legacy_text())
            }
            Self::InvalidVm { path, reason } => format!("the VM is wrong at {path}: {}", reason.legacy_text()),
            Self::NoPendingManifest { node } => format!("nothing is held for node {}", node.id),
            Self::NoEarlierManifest => "there is no earlier manifest to go back to".to_owned(),
            Self::ManifestNameConflict { vm } => format!(
                "the manifest declares {vm}, which was made with the command line and is left alone: remove \
                 it with `blixard vm rm {vm}`, or declare the VM under another name"
            ),
            Self::ManifestRunnerConflict { vm, runner, owner } => format!(
                "the manifest declares {vm} with {runner}, which {owner} has, made with the command line: a \
                 runner has one name, tap and socket; remove {owner} with `blixard vm rm {owner}`, or give \
                 {vm} a runner of its own"
            ),
            Self::VmNotFound { vm } => format!("there is no VM {vm}: see `blixard vm ls`"),
            Self::VmExists { vm } => format!(
                "there is a VM {vm} already: see `blixard vm show {vm}`, and take another name, or remove \
                 that one first with `blixard vm rm {vm}`"
            ),
            Self::VmOwnedByManifest { vm } => format!(
                "the manifest declares {vm}, so the manifest alone decides about it: change it there and \
                 apply that, or take another name"
            ),
            Self::TooManyVms { max } => format!("there are {max} VMs, which is the most: remove one first"),
            Self::RunnerInUse { vm, runner, owner } => format!(
                "{runner} is the runner of {owner}: a runner has one name, tap and socket, so {vm} needs its \
                 own"
            ),
            Self::RolloutFinished { vm } => format!("this rollout of {vm} is over"),
            Self::NoPendingUpdate { vm } => {
                format!("{vm} has no update that waits: `blixard explain {vm}` shows how it runs")
            }
            Self::AlreadyRolledBack { vm } => format!("{vm} goes back already, or has: see `blixard status`"),
            Self::NoRollbackTarget { vm } => format!(
                "there is no earlier declaration of {vm} to go back to, or it is stopped: declare it as it \
                 was before"
            ),
            Self::InstanceNotDesired { instance } => format!("{instance} is not to run"),
            Self::StaleGeneration { instance, current, requested } => {
                format!("{instance} is at generation {current}, so {requested} is stale")
            }
            Self::InstanceStillPlaced { instance, node } => {
                format!("{instance} may still run on node {}: it has to stop there first", node.id)
            }
            Self::InstanceNotPlaced { instance } => format!("{instance} is placed nowhere"),
            Self::VolumesElsewhere { instance, node } => format!("the volumes of {instance} are on node {}", node.id),
            Self::NodeAbsent { node } => {
                format!("what node {} runs is not known since the cluster began anew", node.id)
            }
            Self::NodeUnschedulable { node, availability } => {
                format!("node {node} is {}: `blixard node uncordon {node}` opens it", availability_text(*availability))
            }
            Self::NodeNotRegistered { node } => format!("node {node} has not registered"),
            Self::NodeLeaving { node } => format!("node {node} is being removed"),
            Self::NodeUnreachable { node } => format!("node {node} does not answer"),
            Self::NodeNotArmed { node } => format!("the fence of {node} is not armed"),
            Self::NodeEpochMismatch { node, epoch, expected } => {
                format!("{node} is armed at epoch {epoch}, and not at {expected}")
            }
            Self::InsufficientCapacity { node } => format!("node {node} has no room for it"),
            Self::NoFreeAddress { instance, network } => {
                format!("the network {network} has no address left for {instance}")
            }
            Self::MoveNotPlaced { instance } => {
                format!("{instance} is nowhere, so it can't be moved: `blixard explain {}` says why", instance.vm)
            }
            Self::MoveToSameNode { instance, node } => format!("{instance} is on {} already", node_text(node)),
            Self::MoveLosesVolumes { instance, node } => format!(
                "the volumes of {instance} are on {}, and don't move with it: to give them up, say so with \
                 --abandon-volumes",
                node_text(node)
            ),
            Self::MoveWithoutLease { instance, node } => {
                format!("node {node} has no lease now, and {instance} needs one: `blixard status` says when it has")
            }
            Self::RestartNotDesired { instance } => format!("{instance} is not to run: see `blixard vm ls`"),
            Self::RestartNotRunning { instance } => {
                format!("{instance} doesn't run, so it can't be restarted: `blixard explain {instance}` says why")
            }
            Self::SavedFilesFromOtherNode { instance } => format!("{instance} is on another node, whose files count"),
            Self::SavedFilesTooLarge { instance, bytes, max } => {
                format!("{instance} saves {bytes} bytes, and may save {max}")
            }
            Self::SavedFilesOutdated { instance } => format!("{instance} has saved newer files"),
            Self::TooManyVolumeDirectories { max } => format!("a node reports at most {max} directories with volumes"),
            Self::TaskWithoutCommand => "the task has no command".to_owned(),
            Self::TaskCommandTooLong { max } => format!("the task's command line has more than {max} bytes"),
            Self::TaskCommandContainsNul => "the task's command line has a zero byte in it".to_owned(),
            Self::TaskWithoutResources => {
                "the task asks for no CPU or no memory: it needs at least 1 CPU and 1 MiB".to_owned()
            }
            Self::TooManyRetries { max } => format!("a task is tried again {max} times at most"),
            Self::TaskLabelsTooLong { max } => format!("the task's labels have more than {max} bytes"),
            Self::TaskAlreadySubmitted { name } => format!("{name} was submitted already for this occasion"),
            Self::TaskNotDue { name } => {
                format!("{name} isn't due yet: the clock of the host that submits it is ahead")
            }
            Self::TaskQueueFull => {
                "too many tasks wait or run, or their command lines are too long: try again when one has \
                 ended"
                    .to_owned()
            }
            Self::TooManyTasks { max } => {
                format!("{max} tasks wait or run, which is the most: try again when one has ended")
            }
            Self::TaskNotFound { task } => format!("there is no {task}: see `blixard task ls`"),
            Self::PlaceUnknownTask { task } => format!("there is no {task}"),
            Self::TaskAlreadyPlaced { task } => format!("{task} is placed already"),
            Self::TaskFinished { task, exit } => format!("{task} is over already: {}", exit_text(*exit)),
            Self::TaskNotFinished { task } => {
                format!("{task} isn't over: end it first with `blixard task cancel {task}`")
            }
            Self::TaskNotTimedOut { task } => format!("{task} may still go on"),
            // Later variants cannot occur below level 7.
            _ => self.code().to_owned(),
        }
    }
}

fn node_text(node: &NodeRef) -> String {
    node.name.as_ref().map_or_else(|| format!("node {}", node.id), ToString::to_string)
}

fn names(nodes: &[NodeName]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// The list is empty only for a node that runs nothing but tasks.
fn list_text(list: &InstanceList) -> String {
    let first = list.first.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match list.more {
        _ if first.is_empty() => "a task".to_owned(),
        0 => first,
        more => format!("{first} and {more} more"),
    }
}

fn availability_text(availability: Availability) -> &'static str {
    match availability {
        Availability::Active => "active",
        Availability::Cordoned => "cordoned",
        Availability::Draining => "draining",
        Availability::Rebooting => "rebooting",
    }
}

fn exit_text(exit: Exit) -> String {
    match exit {
        Exit::Exited(status) => format!("exit status {status}"),
        Exit::Killed(signal) => format!("killed by signal {signal}"),
        Exit::NotStarted => "could not be started".to_owned(),
        Exit::HostRestarted => "its host restarted".to_owned(),
        Exit::Cancelled => "a person has cancelled it".to_owned(),
        Exit::TimedOut => "it took too long".to_owned(),
        Exit::Skipped => "the run before it still went on".to_owned(),
        Exit::Cause(_) => exit_text(exit.without_cause()),
    }
}
