//! Checks that `generated/` matches the `.proto` files. The code is committed, so a build needs no protobuf compiler.
//!
//! To regenerate it, run `BLIXARD_WRITE=1 cargo test -p blixard-proto --test generated`.

use std::path::Path;

/// The messages that the web UI receives as JSON.
const SHOWN: [&str; 43] = [
    "AddressOutage",
    "Amount",
    "Attachment",
    "BackupVolume",
    "BootTest",
    "Cluster",
    "CopyProgress",
    "Event",
    "Explained",
    "FirewallRule",
    "Ineligibility",
    "Instance",
    "LastMigration",
    "OutdatedHypervisor",
    "LogLine",
    "Loss",
    "MeasureReply",
    "MemoryProgress",
    "Migration",
    "Node",
    "OperationPlan",
    "Outage",
    "PlanStep",
    "Problem",
    "ProblemSubject",
    "ReachPath",
    "ReadFirewallReply",
    "Reboots",
    "Release",
    "Rollout",
    "RunningRelease",
    "Standby",
    "Task",
    "Upgrade",
    "UsageSample",
    "Verdict",
    "VmReleases",
    "VolumeBackup",
    "VolumeJob",
    "VolumeJobProgress",
    "VolumeJobRef",
    "VolumeJobSpec",
    "Worker",
];

/// Fields that the web UI does not show. They would make up a quarter of its initial status.
const UNSHOWN: [&str; 12] = [
    "Instance.about_to_be_placed",
    "Instance.exited_before_loss",
    "Instance.failover",
    "Instance.generation",
    "Instance.installing_copy",
    "Instance.last_exit",
    "Instance.owner",
    "Instance.priority",
    "Instance.replica",
    "Node.awaited_routes",
    "Node.broken_tunnels",
    "Worker.hypervisors",
];

/// Returns the source of the `Rpc` enum, given each RPC's name and whether it streams requests.
fn rpc_enum(rpcs: &[(&str, bool)]) -> String {
    let lines = |line: fn(&str) -> String| rpcs.iter().map(|(name, _)| line(name)).collect::<String>();
    let variants = lines(|name| format!("    {name},\n"));
    let all = lines(|name| format!("        Self::{name},\n"));
    let names = lines(|name| format!("            Self::{name} => {name:?},\n"));
    let streaming = rpcs.iter().filter(|(_, streams)| *streams).map(|(name, _)| format!("Self::{name}"));
    let streaming = streaming.collect::<Vec<_>>().join(" | ");
    format!(
        "// This file is @generated from api.proto by tests/generated.rs.

/// An RPC of the API.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rpc {{
{variants}}}

impl Rpc {{
    /// Every RPC, in the order of `api.proto`.
    pub const ALL: &[Self] = &[
{all}    ];

    /// Returns the RPC's name in `api.proto`.
    pub const fn name(self) -> &'static str {{
        match self {{
{names}        }}
    }}

    /// Returns whether the client sends a stream of requests.
    pub const fn streams_requests(self) -> bool {{
        matches!(self, {streaming})
    }}
}}
"
    )
}

#[test]
fn generated_code_matches_the_proto_files() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let fresh = tempfile::tempdir().unwrap();
    let compiled = protox::compile([folder.join("api.proto"), folder.join("peer.proto")], [&folder]).unwrap();
    let services = compiled.file.iter().flat_map(|file| &file.service);
    let methods = services.filter(|service| service.name() == "Api").flat_map(|service| &service.method);
    let rpcs: Vec<_> = methods.map(|method| (method.name(), method.client_streaming())).collect();
    std::fs::write(fresh.path().join("rpc.rs"), rpc_enum(&rpcs)).unwrap();
    let builder = SHOWN.iter().fold(tonic_prost_build::configure(), |builder, message| {
        builder.message_attribute(format!(".blixard.api.v1.{message}"), "#[derive(serde::Serialize)]")
    });
    let builder = UNSHOWN
        .iter()
        .fold(builder, |builder, field| builder.field_attribute(format!(".blixard.api.v1.{field}"), "#[serde(skip)]"));
    builder.out_dir(fresh.path()).compile_fds(compiled).unwrap();

    let mut names: Vec<_> = std::fs::read_dir(fresh.path()).unwrap().map(|file| file.unwrap().file_name()).collect();
    names.sort();
    assert_eq!(names, ["blixard.api.v1.rs", "blixard.peer.v1.rs", "rpc.rs"]);
    for name in names {
        let text = std::fs::read_to_string(fresh.path().join(&name)).unwrap();
        let committed = folder.join("generated").join(&name);
        if std::env::var_os("BLIXARD_WRITE").is_some() {
            std::fs::write(&committed, &text).unwrap();
        }
        assert!(
            std::fs::read_to_string(&committed).is_ok_and(|has| has == text),
            "{} is out of date; regenerate it with BLIXARD_WRITE=1 cargo test -p blixard-proto --test generated",
            committed.display(),
        );
    }
}
