//! The three servers of a cluster. They run no VMs.

use std::path::Path;

use blixard_cluster::pki::NodeIdentity;
use blixard_proto::api::{ManifestRequest, StatusReply};
use blixard_testkit::client;
use blixard_testkit::member::Member;
use blixard_testkit::process::Process;
use rustix::process::Pid;

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];

pub struct Servers {
    pub members: [Member; 3],
    /// A server's identity, with which the benchmark makes peer calls.
    pub identity: NodeIdentity,
}

impl Servers {
    /// Starts a cluster and waits for a leader. `lease` is the lease setting as manifest JSON.
    pub async fn start(dir: &Path, lease: &str) -> Self {
        let mut members = Member::write(dir, NAMES);
        let start = |member: &mut Member| {
            let mut command = member.command();
            command.env("BLIXARD_LOG", "info,blixard_cluster::server::ticker=debug");
            member.process = Some(Process::start(command, &member.log()));
        };
        let identity = Member::bootstrap(&mut members, start).await;
        let servers = Self { members, identity };
        servers.declare(&format!(r#"{{ "version": 1, "cluster": {{ "lease": {lease} }}, "vms": {{}} }}"#)).await;
        servers
    }

    /// Applies `manifest`.
    pub async fn declare(&self, manifest: &str) {
        let client = client::connect(&self.members[0].dir.join("run/api.sock")).await;
        let request = ManifestRequest { json: manifest.into(), from: "the bench".to_owned(), ..<_>::default() };
        let applied = client.expect("a server listens").apply(request).await.expect("a manifest can be applied");
        assert_eq!(applied.into_inner().result, "applied", "each manifest is different");
    }

    pub async fn plan(&self, manifest: &str) {
        let client = client::connect(&self.members[0].dir.join("run/api.sock")).await;
        let request = ManifestRequest { json: manifest.into(), from: String::new(), ..<_>::default() };
        client.expect("a server listens").plan(request).await.expect("a manifest can be planned");
    }

    /// Waits for a leader and returns its index.
    pub async fn leader(&self) -> usize {
        let leads = |status: &StatusReply| status.cluster.as_ref().map(|cluster| cluster.leader.clone());
        let has_leader = |status: &StatusReply| leads(status).is_some_and(|leader| !leader.is_empty());
        let leader = leads(&self.members[0].wait_for_status("a leader", has_leader).await);
        let is_leader = |member: &Member| Some(member.name) == leader.as_deref();
        self.members.iter().position(is_leader).expect("a server is the leader")
    }
}

pub fn pid(member: &Member) -> Pid {
    member.process.as_ref().expect("the server is running").pid()
}
