//! Refusals about log entries, hosts, tokens, certificates and users.

use std::collections::BTreeSet;

use blixard_core::state::{State, StateTable};
use blixard_model::command::{Command, LogEntry, NewNode, ResealedKey, User, VolumeDirectory};
use blixard_model::types::{
    Availability, ClusterEpoch, Hash, Level, NodeEpoch, NodeId, NodeRole, Nonce, PublicKey, Term, Timestamp, TokenId,
    UserRole,
};
use blixard_testkit::fixture::SEALED_KEY;
use serde_json::json;

use super::cluster::{ALPHA, BETA, Cluster, GAMMA, offer, parse, put};
use super::tasks::{report, run_on};

const HOUR_MS: u64 = 3_600_000;

pub fn entries(cluster: &mut Cluster) {
    let decision = cluster.entry(Command::CheckState);
    cluster.refusal_of_entry("decision of another term", LogEntry { decided_in: Some(Term(7)), ..decision.clone() });
    cluster.refusal_of_entry("decision without a term", LogEntry { decided_in: None, ..decision });
    cluster.refusal("found twice", cluster.bootstrap_command());
    cluster.refusal("lower the level", Command::RaiseLevel { level: Level(2) });
    cluster.refusal("late state hash", Command::StateHash { node: ALPHA, at: 5, hash: Hash::of(b"state") });
    cluster.refusal("unknown host", Command::AddServer { node: NodeId(9) });
    let directories = vec![VolumeDirectory::default(); 20_001];
    cluster.refusal("report too many volumes", Command::ReportVolumes { node: ALPHA, directories });
    cluster.refusal("halt no reboots", Command::HaltReboots { why: None });
    cluster.apply(Command::BeginReboots { nodes: BTreeSet::from([BETA]) });
    cluster.refusal("reboot out of turn", Command::RebootNode { node: ALPHA });
    cluster.state = State::default();
    cluster.refusal("no cluster", Command::ResumeFailover);
}

pub fn joining(cluster: &mut Cluster) {
    let delta = cluster.host("delta");
    cluster.refusal("join with a taken name", Command::Admit(NewNode { name: parse("beta"), ..delta.clone() }));

    let declared = PublicKey::from_bytes([3; 32]);
    let other = PublicKey::from_bytes([4; 32]);
    let with_key = |key| Command::AdmitDeclared { key, host: delta.clone(), was_in: None };
    cluster.refusal("join with an undeclared key", with_key(declared));
    cluster.apply(offer(json!({ "nodes": { "delta": { "publicKey": declared } } })));
    cluster.refusal("join with another key", with_key(other));
    cluster.refusal("join without the declared key", Command::Admit(delta.clone()));

    cluster.apply(Command::Admit(NewNode { role: NodeRole::Worker, ..cluster.host("epsilon") }));
    cluster.refusal("promote a server", Command::AddServer { node: BETA });
    cluster.refusal("promote a worker", Command::AddServer { node: NodeId(4) });
    cluster.fill(StateTable::Nodes, (5..=10_000_u64).map(|id| id.to_be_bytes().to_vec()));
    cluster.refusal("join a full cluster", Command::Admit(cluster.host("zeta")));

    // The text names the cluster's level, and must not name the agent's.
    cluster.state = Cluster::new(Level(5)).state;
    cluster.refusal("join with an old agent", Command::Admit(NewNode { understands: Level(1), ..delta }));
}

pub fn tokens(cluster: &mut Cluster) {
    let secret = Hash::of(b"secret");
    let expires = Timestamp(cluster.now.0 + HOUR_MS);
    let delta = cluster.host("delta");
    let epsilon = cluster.host("epsilon");
    let create = |id, ttl_ms| Command::CreateToken { token: TokenId(id), secret, ttl_ms, role: None };
    let revoke = |id| Command::RevokeToken { token: TokenId(id) };
    let redeem = |id, secret, host: &NewNode| Command::RedeemToken {
        token: TokenId(id),
        secret,
        expires,
        host: host.clone(),
        was_in: None,
    };
    cluster.refusal("token with a short ttl", create(1, 1));
    cluster.refusal("token unknown at revocation", revoke(1));
    cluster.refusal("token unknown", redeem(1, secret, &delta));
    for id in 1..=100 {
        cluster.apply(create(id, HOUR_MS));
    }
    cluster.refusal("token created twice", create(1, HOUR_MS));
    cluster.refusal("token limit", create(101, HOUR_MS));
    cluster.refusal("token with a wrong secret", redeem(1, Hash::of(b"wrong"), &delta));
    cluster.apply(redeem(1, secret, &delta));
    cluster.refusal("token used twice", redeem(1, secret, &epsilon));
    cluster.refusal("token revoked after use", revoke(1));
    cluster.apply(revoke(2));
    cluster.refusal("token revoked", redeem(2, secret, &epsilon));
    cluster.now = expires;
    cluster.refusal("token expired", redeem(3, secret, &epsilon));
    cluster.refusal("token expired and forgotten", redeem(101, secret, &epsilon));
}

pub fn recovery(cluster: &mut Cluster) {
    cluster.apply(put("web", json!({})));
    cluster.recover();
    let beta = cluster.host("beta");
    let delta = cluster.host("delta");
    let rejoin = |host: &NewNode, was_in| Command::Rejoin { host: host.clone(), was_in };
    let epoch = cluster.state.cluster().expect("the cluster is bootstrapped").epoch;
    cluster.refusal("rejoin as a non-member", rejoin(&delta, ClusterEpoch::FIRST));
    cluster.refusal("rejoin from the same epoch", rejoin(&beta, epoch));
    cluster.refusal("return before rejoining", Command::ReturnNode { node: BETA });
    cluster.refusal("place while a host is absent", cluster.placing("web-0", ALPHA));
    cluster.refusal("remove an absent host", Command::RemoveNode { node: BETA, dead: false, abandon_volumes: false });
    cluster.refusal("confirm an absent host dead", Command::ConfirmDead { node: BETA, abandon_volumes: false });
    cluster.apply(rejoin(&beta, ClusterEpoch::FIRST));
    cluster.apply(Command::ReturnNode { node: BETA });
    cluster.refusal("rejoin twice", rejoin(&beta, ClusterEpoch::FIRST));
}

pub fn removal(cluster: &mut Cluster) {
    let remove = |node| Command::RemoveNode { node, dead: false, abandon_volumes: false };
    let remove_dead = |node| Command::RemoveNode { node, dead: true, abandon_volumes: false };
    cluster.refusal("remove a live host as dead", remove_dead(BETA));
    cluster.refusal("forget a host that stays", Command::ForgetNode { node: BETA });
    for name in ["a", "b", "c", "d", "e"] {
        cluster.apply(put(name, json!({ "diskMiB": 10 })));
        cluster.place(&format!("{name}-0"), BETA);
        if name == "b" {
            cluster.refusal("remove a host with volumes", remove(BETA));
        }
    }
    let task = run_on(cluster, GAMMA);
    report(cluster, task, blixard_model::command::TaskPhase::Running);
    for node in [BETA, GAMMA] {
        cluster.apply(Command::SetNodeAlive { node, alive: false });
    }
    cluster.refusal("remove an unreachable host with VMs", remove(BETA));
    cluster.refusal("remove an unreachable host with a task", remove(GAMMA));
    cluster.apply(remove_dead(GAMMA));

    cluster.apply(Command::SetNodeAlive { node: BETA, alive: true });
    cluster.apply(Command::RemoveNode { node: BETA, dead: false, abandon_volumes: true });
    cluster.refusal("remove two hosts", remove(ALPHA));
    cluster.refusal("remove the last host", remove_dead(ALPHA));
    cluster.refusal("forget a busy host", Command::ForgetNode { node: BETA });
    let uncordon = Command::SetAvailability { node: BETA, availability: Availability::Active, abandon_volumes: false };
    cluster.refusal("uncordon a leaving host", uncordon);
}

pub fn leases(cluster: &mut Cluster) {
    let arm = Command::Arm { node: BETA, expected: NodeEpoch(7), nonce: Nonce([1; 16]), machine: None };
    cluster.refusal("arm a stale epoch", arm);
    cluster.refusal("fence a stale epoch", Command::Fence { node: BETA, epoch: NodeEpoch(7) });
    cluster.refusal("confirm a live host dead", Command::ConfirmDead { node: BETA, abandon_volumes: false });
    cluster.refusal("resume failover that is not frozen", Command::ResumeFailover);
    cluster.apply(Command::SetFailoverFrozen { is_frozen: true });
    cluster.refusal("fence while frozen", Command::Fence { node: BETA, epoch: NodeEpoch(1) });
}

pub fn authority(cluster: &mut Cluster) {
    let reseal = |was: &[u8], sealed| Command::Reseal { keys: vec![ResealedKey { was: Hash::of(was), sealed }] };
    cluster.refusal("reseal another key", reseal(b"other", vec![3; 9]));
    cluster.refusal("reseal without a secret", reseal(&SEALED_KEY, Vec::new()));
    cluster.refusal("reseal before servers have the secret", reseal(&SEALED_KEY, vec![3; 9]));

    let rotate = |certificate, sealed_key: [u8; 9]| Command::RotateAuthority {
        certificate: vec![certificate],
        sealed_key: sealed_key.to_vec(),
    };
    cluster.refusal("rotate to the same authority", rotate(1, SEALED_KEY));
    cluster.refusal("rotate with another secret", rotate(2, [3; 9]));
    cluster.apply(rotate(2, SEALED_KEY));
    cluster.refusal("rotate twice", rotate(3, SEALED_KEY));
}

pub fn users(cluster: &mut Cluster) {
    let add = |name: &str, secret: &[u8]| {
        let certificate = Hash::of(secret);
        let password = Hash::of(secret);
        let user = User {
            role: UserRole::Viewer,
            certificate,
            password,
            expires: Timestamp(u64::MAX),
            vms: <_>::default(),
            creator: String::new(),
        };
        Command::AddUser { name: parse(name), user }
    };
    cluster.refusal("user unknown", Command::RemoveUser { name: parse("ada") });
    cluster.apply(add("ada", b"one"));
    cluster.refusal("user added twice", add("ada", b"two"));
    cluster.refusal("user with the same secrets", add("bob", b"one"));
    cluster.fill(StateTable::Users, (1..1000).map(|number| format!("user{number}").into_bytes()));
    cluster.refusal("user limit", add("bob", b"two"));
}
