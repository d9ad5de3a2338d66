//! A state that the cases drive through `apply`, and the text that they find in its rows.

use std::fmt::Debug;
use std::str::FromStr;

use blixard_core::state::{EpochOrigin, InitialNode, RowChange, State, StateTable};
use blixard_model::command::{Command, LogEntry, ManifestOrigin, NewNode, NodeInfo, RequestIdentity};
use blixard_model::manifest::VmSpec;
use blixard_model::refusal::RefusalReason;
use blixard_model::types::{
    ClientId, Generation, Hash, Level, NodeId, NodeRole, Nonce, Resources, SecretId, SecretIds, Term, Timestamp,
};
use blixard_testkit::fixture::{self, SEALED_KEY};
use serde_json::{Value, json};

pub const ALPHA: NodeId = NodeId(1);
pub const BETA: NodeId = NodeId(2);
pub const GAMMA: NodeId = NodeId(3);
pub const TERM: Term = Term(1);

fn is_stored(bytes: &[u8], rows: &[RowChange]) -> bool {
    let mut values = rows.iter().filter_map(|row| row.value.as_deref());
    values.any(|value| value.windows(bytes.len()).any(|window| window == bytes))
}

pub struct Cluster {
    pub state: State,
    /// The time of the next entries.
    pub now: Timestamp,
    level: Level,
    index: u64,
    texts: Vec<(String, String)>,
}

impl Cluster {
    /// Returns a cluster of three registered and armed servers: alpha, beta and gamma.
    pub fn new(level: Level) -> Self {
        let mut cluster =
            Self { state: State::default(), now: Timestamp(1_700_000_000_000), level, index: 0, texts: Vec::new() };
        cluster.apply(cluster.bootstrap_command());
        cluster.apply(Command::Admit(cluster.host("beta")));
        cluster.apply(Command::Admit(cluster.host("gamma")));
        for node in [ALPHA, BETA, GAMMA] {
            cluster.register(node);
            cluster.arm(node);
        }
        cluster
    }

    pub fn level(&self) -> Level {
        self.level
    }

    pub fn into_texts(self) -> Vec<(String, String)> {
        self.texts
    }

    /// Applies a command that must be accepted.
    #[track_caller]
    pub fn apply(&mut self, command: Command) {
        let entry = self.entry(command);
        self.index += 1;
        let reply = self.state.apply(self.index, TERM, &entry).answer.reply;
        assert!(reply.refusal().is_none(), "{:?}: {reply:?}", entry.command);
    }

    /// Records the refusal of a command, or nothing if this level accepts it. The state stays as it is.
    pub fn refusal(&mut self, case: &str, command: Command) {
        self.refusal_of_entry(case, self.entry(command));
    }

    pub fn refusal_of_entry(&mut self, case: &str, entry: LogEntry) {
        let request = Some(RequestIdentity::new(ClientId(1), 1, 1, u64::MAX));
        let mut state = self.state.clone();
        let reply = state.apply(self.index + 1, TERM, &LogEntry { request, ..entry }).answer.reply;
        match reply.refusal() {
            Some(RefusalReason::Text(text)) => self.record(case, text, &[state.sessions_row()]),
            Some(RefusalReason::Typed(refusal)) => self.record_value(case, refusal, &[state.sessions_row()]),
            None => {}
        }
    }

    /// Records a text that must be in a row.
    pub fn text(&mut self, case: &str, text: &str) {
        self.record(case, text, &self.state.all_rows());
    }

    /// Records a value that must be in a row.
    pub fn value(&mut self, case: &str, value: &(impl serde::Serialize + std::fmt::Debug)) {
        self.record_value(case, value, &self.state.all_rows());
    }

    fn record_value(&mut self, case: &str, value: &(impl serde::Serialize + std::fmt::Debug), rows: &[RowChange]) {
        let encoded = postcard::to_vec(value).expect("a stored value is plain data");
        assert!(is_stored(&encoded, rows), "{case}: no row has {value:?}");
        self.texts.push((case.to_owned(), format!("{value:?}")));
    }

    fn record(&mut self, case: &str, text: &str, rows: &[RowChange]) {
        assert!(is_stored(text.as_bytes(), rows), "{case}: no row has {text:?}");
        self.texts.push((case.to_owned(), text.to_owned()));
    }

    pub fn entry(&self, command: Command) -> LogEntry {
        fixture::entry(command, TERM, self.now)
    }

    /// Copies the last row of a table under each of these keys: a faster way to a limit than one entry per row.
    pub fn fill(&mut self, table: StateTable, keys: impl Iterator<Item = Vec<u8>>) {
        let mut rows = self.state.all_rows();
        let model = rows.iter().rfind(|row| row.table == table).expect("the table has a row").clone();
        rows.extend(keys.map(|key| RowChange { key, ..model.clone() }));
        let rows = rows.into_iter().filter_map(|row| Some((row.table, row.key, row.value?)));
        self.state = State::from_rows(rows).expect("the rows come from a state");
    }

    pub fn bootstrap_command(&self) -> Command {
        fixture::bootstrap(self.host("alpha"), 3, &SEALED_KEY)
    }

    pub fn host(&self, name: &str) -> NewNode {
        NewNode {
            name: parse(name),
            address: parse(&format!("{name}.lan:7420")),
            key: Hash::of(name.as_bytes()),
            understands: self.level,
            role: NodeRole::Server,
        }
    }

    pub fn register(&mut self, node: NodeId) {
        self.register_with(node, None);
    }

    /// Registers a host that allows one instance at most `max_vcpus` of its 16 vCPUs.
    pub fn register_with(&mut self, node: NodeId, max_vcpus: Option<u32>) {
        let info = NodeInfo::new(Resources { cpus: 16, memory_mib: 16_384, disk_mib: 16_384 }, "x86_64-linux");
        self.apply(Command::RegisterNode {
            node,
            address: self.state.nodes()[&node].address.clone(),
            understands: self.level,
            role: NodeRole::Server,
            info: NodeInfo { max_vcpus, ..info },
            secrets: Some(SecretIds { current: SecretId([2; 8]), next: None }),
            boot: Hash::of(b"boot"),
        });
    }

    pub fn arm(&mut self, node: NodeId) {
        let expected = self.state.nodes()[&node].lease.epoch;
        self.apply(Command::Arm { node, expected, nonce: Nonce([9; 16]), machine: None });
    }

    /// Recovers the cluster from alpha's data, which leaves the other hosts absent.
    pub fn recover(&mut self) {
        self.state
            .begin_epoch(EpochOrigin::Recovered, InitialNode::Survivor(ALPHA), 9, self.now)
            .expect("alpha is a member");
    }

    /// Returns the command that places an instance as its next generation.
    pub fn placing(&self, instance: &str, node: NodeId) -> Command {
        let instance = parse(instance);
        let generation = Generation(self.state.instances()[&instance].generation.0 + 1);
        Command::Place { instance, node, generation }
    }

    pub fn place(&mut self, instance: &str, node: NodeId) {
        self.apply(self.placing(instance, node));
    }
}

pub fn parse<T: FromStr<Err: Debug>>(text: &str) -> T {
    text.parse().expect("the case spells it correctly")
}

/// Returns `base` with the fields of `fields` added or replaced.
fn merged(mut base: Value, fields: Value) -> Value {
    let Value::Object(fields) = fields else { panic!("{fields} is not an object") };
    base.as_object_mut().expect("the base is a JSON object").extend(fields);
    base
}

pub fn runner(name: &str) -> String {
    format!("/nix/store/{}-{name}", "a".repeat(32))
}

/// Returns a VM with one replica, as in a manifest.
pub fn vm(name: &str, fields: Value) -> Value {
    let base = json!({
        "runners": [runner(name)], "system": "x86_64-linux", "hypervisor": "qemu", "vcpus": 1, "memoryMiB": 512,
    });
    merged(base, fields)
}

/// Returns the command that offers a manifest, which is not validated on the way.
pub fn offer(fields: Value) -> Command {
    let manifest = merged(json!({ "version": 1, "vms": {} }), fields);
    let manifest = serde_json::from_value(manifest).expect("the JSON is a manifest");
    Command::OfferManifest { manifest, from: ManifestOrigin::User("root@alpha".to_owned()) }
}

pub fn spec(name: &str, fields: Value) -> VmSpec {
    serde_json::from_value(vm(name, fields)).expect("the JSON is a VM")
}

/// Returns the command that creates or replaces a VM of the command line.
pub fn put(name: &str, fields: Value) -> Command {
    Command::PutVm { name: parse(name), spec: spec(name, fields), running: true, must: None }
}
