use blixard_model::command::{Command, LogEntry, ManifestOrigin};
use blixard_model::manifest::AdoptionPolicy;
use blixard_model::runner_history::ChoiceNumber;
use blixard_model::types::{Level, NodeId};
use proptest::prelude::*;

use super::*;
use crate::state::tests::{Fixture, TERM, assert_refused, manifest, vm};

const PART_BYTES: usize = 40;

/// Returns one of several manifests that share most of their parts.
fn variant(number: u8) -> Manifest {
    let mut manifest = manifest(&[("db", vm("db", 2)), ("web", vm(&format!("web{number:03}"), 1))]);
    manifest.cluster.adopt = AdoptionPolicy::MostHosts;
    manifest
}

fn host(node: u64) -> ManifestOrigin {
    ManifestOrigin::Host {
        node: NodeId(node),
        activated: true,
        authority: false,
        carried: 0,
        number: ChoiceNumber::default(),
    }
}

fn user() -> ManifestOrigin {
    ManifestOrigin::User("admin".to_owned())
}

fn offer(manifest: &Manifest, from: ManifestOrigin) -> Command {
    Command::OfferManifestHash { hash: manifest.hash(), from, author: <_>::default() }
}

/// Returns the list of parts, followed by all parts.
fn upload_of(hash: Hash, encoded: &[u8]) -> Vec<Command> {
    let parts = encoded.chunks(PART_BYTES).map(Hash::of).collect();
    let puts = encoded.chunks(PART_BYTES).map(|bytes| Command::PutManifestPart { hash, bytes: bytes.to_vec() });
    std::iter::once(Command::ListManifestParts { hash, parts, level: Level::OLDEST }).chain(puts).collect()
}

fn upload(manifest: &Manifest) -> Vec<Command> {
    upload_of(manifest.hash(), &format::encode_row(manifest))
}

fn result_at(fixture: &mut Fixture, ms: u64, command: Command) -> ManifestReply {
    match fixture.apply_at(Timestamp(ms), None, command) {
        Reply::Manifest { result, .. } => result,
        reply => panic!("{reply:?}"),
    }
}

/// Uploads the missing parts, and returns their number.
fn send(fixture: &mut Fixture, ms: u64, commands: &[Command]) -> usize {
    let Reply::MissingParts(missing) = fixture.apply_at(Timestamp(ms), None, commands[0].clone()) else { panic!() };
    for position in &missing {
        assert_eq!(fixture.apply_at(Timestamp(ms), None, commands[1 + position].clone()), Reply::Done);
    }
    missing.len()
}

/// Submits a new manifest, and returns the number of uploaded parts and the reply.
fn submit(fixture: &mut Fixture, manifest: &Manifest, from: ManifestOrigin) -> (usize, Reply) {
    assert_eq!(result_at(fixture, 0, offer(manifest, from.clone())), ManifestReply::Unknown);
    (send(fixture, 0, &upload(manifest)), fixture.apply_at(Timestamp(0), None, offer(manifest, from)))
}

#[test]
fn a_changed_manifest_uploads_only_its_new_parts_and_can_be_rolled_back() {
    let mut fixture = Fixture::of_nodes(1);
    let [first, second] = [0, 1].map(|number| submit(&mut fixture, &variant(number), user()).0);
    assert!(first > 5 && second == 1, "{first} and {second} parts");
    assert_eq!(fixture.state.load_current_manifest(), Some(variant(1)));
    assert_eq!(fixture.state.settings().adopt, AdoptionPolicy::MostHosts);
    fixture.propose(Command::RollBackManifest { from: "admin".to_owned() });
    assert_eq!(fixture.state.load_current_manifest(), Some(variant(0)));
}

#[test]
fn one_host_uploads_while_the_others_wait() {
    let mut fixture = Fixture::of_nodes(3);
    let next = variant(1);
    submit(&mut fixture, &variant(0), user());
    assert_eq!(result_at(&mut fixture, 0, offer(&next, host(1))), ManifestReply::Unknown);
    assert_eq!(result_at(&mut fixture, STALL_TIMEOUT_MS - 1, offer(&next, host(2))), ManifestReply::Busy);
    send(&mut fixture, STALL_TIMEOUT_MS, &upload(&next));
    assert_eq!(fixture.state.load_current_manifest(), Some(variant(0)));
    assert_eq!(result_at(&mut fixture, 0, offer(&next, host(1))), ManifestReply::Held);
    assert!(!fixture.state.is_expensive(&offer(&next, host(1))) && fixture.state.is_expensive(&offer(&next, host(2))));
    assert_eq!(result_at(&mut fixture, 0, offer(&next, host(2))), ManifestReply::Applied);
    assert!(fixture.state.pending_manifests().is_empty() && !fixture.state.is_expensive(&offer(&next, host(3))));
}

#[test]
fn a_stalled_upload_is_resumed_by_another_host_whichever_way_the_clock_jumps() {
    let start = 5 * STALL_TIMEOUT_MS;
    for later in [start + STALL_TIMEOUT_MS, start - STALL_TIMEOUT_MS] {
        let mut fixture = Fixture::of_nodes(2);
        let manifest = variant(0);
        let all = submit(&mut fixture.clone(), &manifest, user()).0;
        result_at(&mut fixture, start, offer(&manifest, host(1)));
        for command in upload(&manifest).into_iter().take(3) {
            fixture.apply_at(Timestamp(start), None, command);
        }
        assert_eq!(result_at(&mut fixture, later, offer(&manifest, host(2))), ManifestReply::Unknown);
        assert_eq!(send(&mut fixture, later, &upload(&manifest)), all - 2);
        assert_eq!(result_at(&mut fixture, later, offer(&manifest, host(2))), ManifestReply::Applied);
    }
}

#[test]
fn parts_that_do_not_add_up_to_the_hash_are_never_applied_and_can_be_replaced() {
    let manifest = variant(0);
    let encoded = format::encode_row(&variant(0));
    for wrong in [&format::encode_row(&variant(1)), &encoded[..encoded.len() - 1], &[0xff, 0, 1]] {
        let mut fixture = Fixture::of_nodes(1);
        result_at(&mut fixture, 0, offer(&manifest, user()));
        send(&mut fixture, 0, &upload_of(manifest.hash(), wrong));
        assert_eq!(result_at(&mut fixture, STALL_TIMEOUT_MS, offer(&manifest, user())), ManifestReply::Unknown);
        send(&mut fixture, STALL_TIMEOUT_MS, &upload(&manifest));
        assert_eq!(result_at(&mut fixture, STALL_TIMEOUT_MS, offer(&manifest, user())), ManifestReply::Applied);
        // A verified content cannot be changed.
        let list = upload_of(manifest.hash(), wrong).remove(0);
        assert_eq!(result_at(&mut fixture, 9 * STALL_TIMEOUT_MS, list), ManifestReply::Busy);
        assert_eq!(fixture.state.load_current_manifest(), Some(manifest.clone()));
    }
}

#[test]
fn abandoned_uploads_are_bounded_and_expire() {
    let mut fixture = Fixture::of_nodes(1);
    let results = [0, 1, 2, 3, 4].map(|number| result_at(&mut fixture, 0, offer(&variant(number), user())));
    assert_eq!(results[MAX_UPLOADS - 1..], [ManifestReply::Unknown, ManifestReply::Busy]);
    assert_eq!(result_at(&mut fixture, STALL_TIMEOUT_MS, offer(&variant(4), user())), ManifestReply::Unknown);
    send(&mut fixture, STALL_TIMEOUT_MS, &upload(&variant(4)));
    let inline = Command::OfferManifest { manifest: variant(5), from: user() };
    for (next, uploads) in [(offer(&variant(5), user()), 1), (inline, 0)] {
        let mut fixture = fixture.clone();
        result_at(&mut fixture, STALL_TIMEOUT_MS + UPLOAD_TTL_MS, next);
        let contents = &fixture.state.manifest_contents;
        assert_eq!((contents.by_manifest.len(), contents.parts.len()), (uploads, 0));
    }
}

#[test]
fn an_offer_is_expensive_while_a_manifest_from_before_the_upgrade_is_pending() {
    let mut fixture = Fixture::of_nodes(3);
    submit(&mut fixture, &variant(0), user());
    let is_expensive = |fixture: &Fixture, number| fixture.state.is_expensive(&offer(&variant(number), host(2)));
    assert!(!is_expensive(&fixture, 2));
    let inline = Command::OfferManifest { manifest: variant(1), from: host(1) };
    assert_eq!(result_at(&mut fixture, 0, inline), ManifestReply::Held);
    assert!(is_expensive(&fixture, 2) && !is_expensive(&fixture, 0));
}

#[test]
fn a_conflicting_manifest_is_decoded_once_and_applies_after_the_conflict_is_removed() {
    let mut fixture = Fixture::of_nodes(1);
    let manifest = variant(0);
    fixture.propose(put_web());
    assert_refused(&submit(&mut fixture, &manifest, user()).1, &["declares web"]);
    assert!(!fixture.state.is_expensive(&offer(&manifest, host(1))));
    assert_refused(&fixture.propose(offer(&manifest, host(1))), &["declares web"]);
    fixture.propose(Command::RemoveVm { name: "web".parse().unwrap() });
    assert_eq!(result_at(&mut fixture, 0, offer(&manifest, host(1))), ManifestReply::Applied);
}

fn put_web() -> Command {
    Command::PutVm { name: "web".parse().unwrap(), spec: vm("own", 1), running: false, must: None }
}

/// Returns the commands of one operation, which may stop at any point.
fn operation() -> impl Strategy<Value = Vec<Command>> {
    let origin = prop_oneof![Just(user()), (1..=3_u64).prop_map(host)];
    let submission =
        (0..12_u8, origin, prop_oneof![Just(usize::MAX), 1..12_usize]).prop_map(|(number, from, steps)| {
            let manifest = variant(number);
            let offer = offer(&variant(number), from);
            [vec![offer.clone()], upload(&manifest), vec![offer]].concat().into_iter().take(steps).collect()
        });
    let other = prop_oneof![
        (0..12_u8).prop_map(|number| Command::OfferManifest { manifest: variant(number), from: user() }),
        (0..12_u8).prop_map(|number| upload_of(variant(number).hash(), b"damaged").remove(0)),
        (1..=3_u64).prop_map(|node| Command::AcceptManifest { node: NodeId(node) }),
        Just(Command::RollBackManifest { from: "admin".to_owned() }),
        Just(Command::OfferManifest { manifest: manifest(&[]), from: user() }),
        Just(put_web()),
        Just(Command::RemoveVm { name: "web".parse().unwrap() }),
    ];
    prop_oneof![submission, other.prop_map(|command| vec![command])]
}

fn check_invariants(state: &State) {
    let contents = &state.manifest_contents;
    let recorded = state.manifests.values().filter_map(|record| record.manifest.as_ref());
    let stored = recorded.chain(state.pending_manifests.values().map(|pending| &pending.manifest));
    let by_hash = stored.filter(|stored| stored.content.is_some());
    let referenced: BTreeSet<_> = by_hash.map(|stored| state.load_manifest(stored).hash()).collect();
    let (verified, uploads): (BTreeSet<_>, _) =
        contents.by_manifest.keys().partition(|hash| contents.is_verified(**hash));
    assert!(verified == referenced && uploads.len() <= MAX_UPLOADS);
    let listed: BTreeSet<_> = contents.by_manifest.values().flat_map(|content| &content.parts).collect();
    assert!(contents.parts.keys().all(|part| listed.contains(part)));
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: prop::test_runner::RngSeed::Fixed(1), ..<_>::default() })]

    #[test]
    fn interrupted_uploads_keep_the_invariants_and_a_restarted_server_agrees(
        operations in prop::collection::vec((operation(), prop::sample::select(vec![0, 20_000, 9_000_000])), 1..40),
    ) {
        let mut fixture = Fixture::of_nodes(3);
        for (command, ms) in operations.into_iter().flat_map(|(commands, ms)| commands.into_iter().map(move |one| (one, ms))) {
            let rows = fixture.rows.iter().map(|((table, key), value)| (*table, key, value));
            let mut restarted = State::from_rows(rows).unwrap();
            let entry = LogEntry { at: Timestamp(ms), decided_in: None, request: None, command: command.clone() };
            let reply = fixture.apply_at(Timestamp(ms), None, command);
            prop_assert_eq!(restarted.apply(fixture.index, TERM, &entry).answer.reply, reply);
            check_invariants(&fixture.state);
        }
    }
}
