//! The code and the encoding of every refusal, which `apply` stores from feature level 7 on.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::str::FromStr;

use blixard_model::command::Reply;
use blixard_model::format;
use blixard_model::manifest::Violation;
use blixard_model::refusal::{CopyRefusal, InstanceList, MigrationRefusal, NodeRef, Refusal};
use blixard_model::types::{
    Availability, ClusterId, Exit, Generation, Level, NodeEpoch, NodeId, TaskId, Term, TokenId,
};
use blixard_testkit::generated::assert_table_current;
use serde::de::DeserializeOwned;

use super::{bytes, golden_fields, hex};

const GOLDEN: &str = include_str!("golden/7-refusals.txt");
const KEY: &str = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
pub const RUNNER: &str = "/nix/store/aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa-web";

pub fn parse<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().expect("the sample is valid")
}

/// Returns one refusal of each variant, in the order of the variants. Fields of the same type have different values.
fn samples() -> Vec<Refusal> {
    let beta = || NodeRef { id: NodeId(2), name: Some(parse("beta")) };
    let instances = || InstanceList { first: vec![parse("web-0"), parse("db-1")], more: 5 };
    vec![
        Refusal::StaleDecision { decided: Term(1), committed: Term(2) },
        Refusal::DecisionWithoutTerm,
        Refusal::NoCluster,
        Refusal::AlreadyBootstrapped { cluster: ClusterId::from_bytes([7; 16]) },
        Refusal::LevelAlreadyReached { level: Level(7) },
        Refusal::StaleStateHash { index: 9 },
        Refusal::AgentTooOld { node: parse("beta"), level: Level(7), supported: Level(6) },
        Refusal::NodeNameTaken { node: parse("beta"), address: parse("beta.lan:7420") },
        Refusal::TooManyNodes { max: 300 },
        Refusal::KeyNotDeclared { node: parse("beta"), key: parse(KEY) },
        Refusal::KeyMismatch { node: parse("beta"), key: parse(KEY) },
        Refusal::DeclaredKeyRequired { node: parse("beta") },
        Refusal::RejoinNotMember { node: parse("beta") },
        Refusal::RejoinSameEpoch { node: parse("beta"), epoch: parse("2-00000009") },
        Refusal::AlreadyRejoined { node: parse("beta") },
        Refusal::NotRejoined { node: beta() },
        Refusal::InvalidTokenTtl,
        Refusal::TokenExists { token: TokenId(3) },
        Refusal::TooManyTokens { max: 300 },
        Refusal::TokenNotFound { token: TokenId(3) },
        Refusal::TokenNotRevocable { token: TokenId(3), node: beta() },
        Refusal::TokenUnknown { token: TokenId(3) },
        Refusal::TokenSecretMismatch { token: TokenId(3) },
        Refusal::TokenExpired { token: TokenId(3) },
        Refusal::TokenRevoked { token: TokenId(3) },
        Refusal::TokenUsed { token: TokenId(3), node: beta() },
        Refusal::NotAMember { node: NodeId(9) },
        Refusal::AlreadyServer { node: parse("beta") },
        Refusal::NodeIsWorker { node: parse("beta") },
        Refusal::RemovalInProgress { node: parse("beta") },
        Refusal::LastNode { node: parse("beta") },
        Refusal::RemoveReachableAsDead { node: parse("beta") },
        Refusal::RemoveAbsent { node: parse("beta") },
        Refusal::RemoveUnreachable { node: parse("beta"), instances: instances() },
        Refusal::RemovalLosesVolumes { node: parse("beta"), instances: instances() },
        Refusal::NodeNotLeaving { node: parse("beta") },
        Refusal::NodeNotEmpty { node: parse("beta") },
        Refusal::AvailabilityOfLeavingNode { node: parse("beta") },
        Refusal::NoRollingReboot,
        Refusal::RebootOutOfOrder { node: beta() },
        Refusal::StaleArm { node: parse("beta"), epoch: NodeEpoch(1), expected: NodeEpoch(2) },
        Refusal::StaleFence { node: parse("beta"), epoch: NodeEpoch(1) },
        Refusal::FailoverFrozen,
        Refusal::FailoverNotFrozen,
        Refusal::NodeNotDead { node: beta() },
        Refusal::ConfirmAbsentAsDead { node: parse("beta") },
        Refusal::RotationInProgress,
        Refusal::CaUnchanged,
        Refusal::SecretChanged,
        Refusal::CaKeyChanged,
        Refusal::InvalidSeal,
        Refusal::NextSecretMissing { servers: vec![parse("alpha"), parse("beta")] },
        Refusal::UserExists { user: parse("ada") },
        Refusal::TooManyUsers { max: 300 },
        Refusal::CredentialInUse { user: parse("ada") },
        Refusal::UserNotFound { user: parse("ada") },
        Refusal::InvalidManifest { path: "a".to_owned(), reason: Violation::NoRunner },
        Refusal::InvalidVm { path: "a".to_owned(), reason: Violation::NoRunner },
        Refusal::NoPendingManifest { node: beta() },
        Refusal::NoEarlierManifest,
        Refusal::ManifestNameConflict { vm: parse("web") },
        Refusal::ManifestRunnerConflict { vm: parse("web"), runner: parse(RUNNER), owner: parse("db") },
        Refusal::VmNotFound { vm: parse("web") },
        Refusal::VmExists { vm: parse("web") },
        Refusal::VmOwnedByManifest { vm: parse("web") },
        Refusal::TooManyVms { max: 300 },
        Refusal::RunnerInUse { vm: parse("web"), runner: parse(RUNNER), owner: parse("db") },
        Refusal::RolloutFinished { vm: parse("web") },
        Refusal::NoPendingUpdate { vm: parse("web") },
        Refusal::AlreadyRolledBack { vm: parse("web") },
        Refusal::NoRollbackTarget { vm: parse("web") },
        Refusal::InstanceNotDesired { instance: parse("web-1") },
        Refusal::StaleGeneration { instance: parse("web-1"), current: Generation(1), requested: Generation(2) },
        Refusal::InstanceStillPlaced { instance: parse("web-1"), node: beta() },
        Refusal::InstanceNotPlaced { instance: parse("web-1") },
        Refusal::VolumesElsewhere { instance: parse("web-1"), node: beta() },
        Refusal::NodeAbsent { node: beta() },
        Refusal::NodeUnschedulable { node: parse("beta"), availability: Availability::Cordoned },
        Refusal::NodeNotRegistered { node: parse("beta") },
        Refusal::NodeLeaving { node: parse("beta") },
        Refusal::NodeUnreachable { node: parse("beta") },
        Refusal::NodeNotArmed { node: parse("beta") },
        Refusal::NodeEpochMismatch { node: parse("beta"), epoch: NodeEpoch(1), expected: NodeEpoch(2) },
        Refusal::InsufficientCapacity { node: parse("beta") },
        Refusal::TooManyVcpus { node: beta(), vcpus: 5, cpus: 4 },
        Refusal::NoFreeAddress { instance: parse("web-1"), network: "a".to_owned() },
        Refusal::MoveNotPlaced { instance: parse("web-1") },
        Refusal::MoveToSameNode { instance: parse("web-1"), node: beta() },
        Refusal::MoveLosesVolumes { instance: parse("web-1"), node: beta() },
        Refusal::MoveWithoutLease { instance: parse("web-1"), node: parse("beta") },
        Refusal::RestartNotDesired { instance: parse("web-1") },
        Refusal::RestartNotRunning { instance: parse("web-1") },
        Refusal::SavedFilesFromOtherNode { instance: parse("web-1") },
        Refusal::SavedFilesTooLarge { instance: parse("web-1"), bytes: 300, max: 200 },
        Refusal::SavedFilesOutdated { instance: parse("web-1") },
        Refusal::TooManyVolumeDirectories { max: 300 },
        Refusal::TaskWithoutCommand,
        Refusal::TaskCommandTooLong { max: 300 },
        Refusal::TaskCommandContainsNul,
        Refusal::TaskWithoutResources,
        Refusal::TooManyRetries { max: 5 },
        Refusal::TaskLabelsTooLong { max: 300 },
        Refusal::TaskAlreadySubmitted { name: parse("nightly") },
        Refusal::TaskNotDue { name: parse("nightly") },
        Refusal::TaskQueueFull,
        Refusal::TooManyTasks { max: 300 },
        Refusal::TaskNotFound { task: TaskId(4) },
        Refusal::PlaceUnknownTask { task: TaskId(4) },
        Refusal::TaskAlreadyPlaced { task: TaskId(4) },
        Refusal::TaskFinished { task: TaskId(4), exit: Exit::Exited(3) },
        Refusal::TaskNotFinished { task: TaskId(4) },
        Refusal::TaskNotTimedOut { task: TaskId(4) },
        Refusal::BelowMinAvailable { instance: parse("web-1"), ready: 1, min_available: 2, awaited: parse("web-0") },
        Refusal::ReplicaWarmingUp { instance: parse("web-1"), awaited: parse("web-0") },
        Refusal::WouldStayDown { instance: parse("web-1") },
        Refusal::Copy { instance: parse("db-1"), why: CopyRefusal::NotPromoted(beta()) },
        Refusal::Migration { instance: parse("db-1"), why: MigrationRefusal::InProgress },
        Refusal::AntiAffinity { instance: parse("web-1"), other: parse("db-1"), node: beta() },
        Refusal::UpdateGoesBack { vm: parse("db") },
        Refusal::DiskStalled { node: parse("beta") },
    ]
}

#[test]
fn the_code_and_the_encoding_of_each_refusal_are_stable() {
    let reply = |refusal| Reply::Refusal(Box::new(refusal));
    let line = |refusal: Refusal| {
        let code = refusal.code();
        format!("reply {} {code}", hex(&format::encode_row(&reply(refusal))))
    };
    let now: Vec<_> = samples().into_iter().map(line).collect();
    assert!(
        GOLDEN.lines().filter(|line| !line.starts_with('#')).eq(&now),
        "refusals have changed. Once their level is released, lines may only be appended. They are now:\n{}\n",
        now.join("\n")
    );
    for (fields, refusal) in golden_fields(GOLDEN, "reply").into_iter().zip(samples()) {
        assert_eq!(format::decode_row(&bytes(fields[0])), Ok(reply(refusal)));
    }
}

#[test]
fn every_refusal_has_a_sample() {
    let index = |refusal| postcard::from_bytes::<u32>(&postcard::to_vec(&refusal).unwrap()).unwrap();
    let indexes: Vec<_> = samples().into_iter().map(index).collect();
    let count = u32::try_from(indexes.len()).unwrap();
    assert_eq!(indexes, (0..count).collect::<Vec<_>>());
    // A known variant would decode, or fail for lack of fields.
    let next = postcard::from_bytes::<Refusal>(&postcard::to_vec(&count).unwrap());
    assert!(matches!(next, Err(postcard::DeserializerError::Custom(_))), "the last variant has no sample");
}

#[test]
fn refusal_codes_are_distinct_and_kebab_case() {
    let codes: BTreeSet<_> = samples().iter().map(Refusal::code).collect();
    assert_eq!(codes.len(), samples().len());
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_lowercase());
    for code in codes {
        assert!(code.split('-').all(is_word), "{code}");
    }
}

/// Returns every variant of the reason `T` by decoding each position, so that a new variant cannot be forgotten.
fn reasons<T: DeserializeOwned>() -> Vec<T> {
    let beta = NodeRef { id: NodeId(2), name: Some(parse("beta")) };
    let mut reasons = Vec::new();
    for index in 0..u8::MAX {
        // A variant without a field ignores the node.
        match postcard::from_bytes(&postcard::to_vec(&(index, &beta)).unwrap()) {
            Ok(reason) => reasons.push(reason),
            Err(postcard::DeserializerError::Custom(_)) => break,
            Err(error) => panic!("variant {index} has a field other than a node: {error}"),
        }
    }
    reasons
}

#[test]
fn the_reference_of_refusals_is_up_to_date() {
    let mut refusals = samples();
    refusals.extend(reasons().into_iter().map(|why| Refusal::Copy { instance: parse("db-1"), why }));
    refusals.extend(reasons().into_iter().map(|why| Refusal::Migration { instance: parse("db-1"), why }));

    let mut rows = BTreeMap::new();
    for refusal in refusals {
        let text = refusal.to_string();
        let (message, hint) = text.split_once("\nhint: ").unwrap_or((&text, ""));
        rows.insert(refusal.code(), format!("| `{}` | {message} | {hint} |\n", refusal.code()));
    }
    assert_table_current("docs/reference/errors.md", "Refusal codes", &rows.into_values().collect::<String>());
}
