//! Who has deployed a VM, and who has created a user or a token.

use blixard_testkit::agents::manifest;
use serde_json::json;

use super::*;
use crate::write;

const FIRST: &str = "3849b1c52e0123456789abcdef0123456789abcd";
const SECOND: &str = "b81a7231850123456789abcdef0123456789abcd";

impl UserPortHost {
    fn json(&self, command: &str) -> Value {
        serde_json::from_str(&self.run_local(&format!("{command} --json"))).unwrap()
    }

    /// Applies a manifest in which `web` waits for its updates, as the user `admin`.
    fn apply_as_admin(&self, web_fields: &str, revision: &str) {
        let fields = format!(r#", "updatePolicy": "manual"{web_fields}"#);
        let file = write(self.host.dir.path(), "vms.json", manifest(&[("web", &fields), ("db", "")]));
        let identity = format!("{}/admin.pem", self.host.dir.path().display());
        let (code, output) = self.run_as(&identity, &format!("apply {file} --revision {revision}"));
        assert_eq!(code, 0, "{output}");
    }
}

fn assert_contains(text: &str, words: &[&str]) {
    assert!(words.iter().all(|word| text.contains(word)), "{words:?} are not all in:\n{text}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_declared_and_the_running_release_are_shown_with_their_authors() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    alpha.add_user("admin");
    alpha.apply_as_admin("", FIRST);
    let runs = |status: &proto::StatusReply| status.instances.iter().filter(|one| one.state == "running").count() == 2;
    alpha.agent.wait_for_status("both VMs to run", runs).await;
    assert_contains(&alpha.run_local("vm show web"), &["release     revision 3849b1c52e, by admin, at 20"]);

    alpha.apply_as_admin(r#", "memoryOverheadMiB": 512"#, &format!("{SECOND}-dirty"));
    assert_contains(&alpha.run_local("events"), &["revision 3849b1c52e, by admin", "b81a723185-dirty, by admin"]);
    assert_contains(&alpha.run_local("manifest ls"), &["3849b1c52e", "b81a723185-dirty  admin"]);
    assert_contains(&alpha.run_local("manifest ls --vms"), &["web-0  running", "b81a723185-dirty  admin"]);
    let shown = alpha.run_local("vm show web");
    assert_contains(&shown, &["declared    revision b81a723185-dirty, by admin", "running     revision 3849b1c52e"]);

    let listed = alpha.json("manifest ls");
    let [db, web] = [&listed["releases"][0], &listed["releases"][1]];
    let at = &listed["heads"][1]["since"];
    assert_eq!(web["declared"], json!({ "revision": SECOND, "dirty": true, "person": "admin", "at": at }));
    assert_eq!(web["running"], json!([{ "instance": "web-0", "release": db["declared"] }]));
    assert_eq!([&db["declared"]["revision"], &db["running"]], [&json!(FIRST), &json!([])]);

    let shown = &alpha.json("vm show web")["vms"][0];
    assert_eq!([&shown["release"], &shown["runningRelease"]], [&web["declared"], &db["declared"]]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revision_is_cut_and_cannot_control_the_terminal() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    alpha.add_user("admin");
    alpha.apply_as_admin("", &format!("v1\u{1b}[2J\nforged{}", "x".repeat(5000)));
    for command in ["events", "manifest ls", "manifest ls --vms", "vm show web"] {
        let text = alpha.run_local(command);
        assert!(text.contains(r"v1\u001b[2J\u000aforged") && !text.contains(&"x".repeat(64)), "{command}: {text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_removal_of_a_user_names_the_users_and_tokens_that_they_have_created() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let admin = alpha.add_user("admin");
    alpha.add_user("viewer");
    let as_admin = |command: &str| {
        let (code, output) = alpha.run_as(&admin, command);
        assert_eq!(code, 0, "{command}: {output}");
        output
    };
    as_admin(&format!("user add spare --role admin --out {}/spare.pem", alpha.host.dir.path().display()));
    as_admin("token create");
    as_admin("token create");
    let tokens = alpha.json("token ls");
    let [revoked, unused] = [0, 1].map(|position| tokens["tokens"][position]["id"].as_str().unwrap());
    as_admin(&format!("token revoke {revoked}"));
    alpha.run_local("token create");

    // An admin who removes themselves can list nothing afterwards.
    let said = as_admin("user rm admin");
    assert_contains(&said, &["user spare (admin): `blixard user rm spare`", &format!("blixard token revoke {unused}")]);
    assert_eq!(said.lines().count(), 4, "{said}");
    assert_eq!(alpha.json("user ls")["users"][0]["creator"], "admin");
    assert_eq!(alpha.run_local("user rm spare"), "spare is removed\n");
}
