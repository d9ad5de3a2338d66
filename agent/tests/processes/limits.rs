//! The leader checks the limits of commands that its peers forward.

use blixard_model::command::{Command, RequestIdentity};
use blixard_model::manifest::VmSpec;
use blixard_model::types::ClientId;
use blixard_testkit::agents::wait_for;
use blixard_testkit::member::{Member, credentials, encode, forward};
use blixard_testkit::{channel, vm};

use crate::start;

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_refuses_an_oversized_command_from_a_peer() {
    let dir = tempfile::tempdir().unwrap();
    let mut members = Member::write(dir.path(), ["alpha", "beta", "gamma"]);
    let identity = credentials(&Member::bootstrap(&mut members, start).await);
    let channels = members.each_ref().map(|member| channel::connect(member.address, identity.clone()));
    let requires = (0..1000).map(|number| (format!("k{number}"), String::new())).collect();
    let spec = VmSpec { requires, ..vm::spec("web") };
    let put = Command::PutVm { name: "web".parse().unwrap(), spec, running: false, must: None };
    let entry = encode(RequestIdentity::new(ClientId(1), 1, 1, 1000), put);
    let mut servers = channels.iter().cycle();
    let outcome = wait_for("the leader", async || forward(servers.next().unwrap(), entry.clone()).await).await;
    let refusal = outcome.unwrap_err();
    assert!(refusal.contains("vms.web.requires: 1000 labels, but the limit is 256"), "{refusal}");
}
