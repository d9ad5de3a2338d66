//! Users who are limited to some VMs, and `blixard whoami`.

use blixard_model::command::VolumeDirectory;
use blixard_testkit::agents::{manifest, manifest_of};
use http_body_util::BodyExt as _;
use serde_json::json;

use super::*;
use crate::agent_commands::{Fixture, row};
use crate::plans::proxy::Proxy;
use crate::write;

/// Starts a server and a worker with the VMs `web` and `secret`, and returns the identity of an operator of `web`.
async fn start_limited() -> ([UserPortHost; 2], String) {
    let mut hosts = Host::uninitialised(["alpha", "beta"]);
    hosts[1].role = "worker";
    for host in &mut hosts {
        host.servers.truncate(1);
    }
    hosts[0].units.state().directories =
        ["web-0", "secret-0"].map(|name| VolumeDirectory { name: name.to_owned(), ..<_>::default() }).into();
    let hosts = start(hosts).await;
    let alpha = &hosts[0];
    wait_for("the volumes", async || {
        Some(alpha.run_local("volume ls")).filter(|list| list.contains("secret-0")).ok_or(String::new())
    })
    .await;
    let disk = r#", "diskMiB": 8"#;
    let file = write(alpha.host.dir.path(), "vms.json", manifest(&[("web", disk), ("secret", disk), ("app", "")]));
    alpha.run_local(&format!("apply {file}"));
    alpha.run_local("user add ann --role operator --vm web --vm app --config config.toml");
    let are_running =
        |status: &proto::StatusReply| status.instances.iter().filter(|vm| vm.state == "running").count() == 3;
    alpha.agent.wait_for_status("running VMs", are_running).await;
    let identity = alpha.host.dir.path().join("ann.pem").display().to_string();
    (hosts, identity)
}

/// Returns the status and the body of a response from the web UI's API. A stream is read until it has listed web-0.
async fn get_page(channel: &Channel, path: &str) -> (u16, String) {
    let request = http::Request::get(path).body(tonic::body::Body::empty()).unwrap();
    let mut response = channel.clone().oneshot(request).await.unwrap();
    let mut body = String::new();
    while let Some(frame) = response.frame().await {
        body += &String::from_utf8_lossy(&frame.unwrap().into_data().unwrap_or_default());
        if path == "/page/live" && body.contains("web-0") && body.ends_with('\n') {
            break;
        }
    }
    (response.status().as_u16(), body)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_user_sees_nothing_of_another_vm() {
    let (hosts, ann) = start_limited().await;
    for host in &hosts {
        for command in ["status", "status --json", "vm ls", "vm show web", "events", "explain web", "volume ls"] {
            let (code, text) = host.run_as(&ann, command);
            assert!(code == 0 && text.contains("web-0") && !text.contains("secret"), "{command}: {code}: {text}");
        }
        for command in ["explain secret", "vm show secret-0", "logs secret", "console secret-0"] {
            let (code, text) = host.run_as(&ann, command);
            assert!(code == 1 && !text.contains("alpha"), "{command}: {code}: {text}");
        }
        assert!(!host.run_as(&ann, "events --vm secret").1.contains("secret"));

        let channel = channel(host.port, user::client(Path::new(&ann)).unwrap());
        let mut client = ApiClient::new(channel.clone());
        let watched = client.watch_status(proto::StatusRequest::default()).await.unwrap().into_inner().message().await;
        let usage =
            |instance: &str| proto::ReadUsageRequest { host: "alpha".into(), instance: instance.into(), range: 0 };
        let recorded = client.read_usage(usage("")).await.unwrap().into_inner();
        let measured =
            client.measure_host(proto::MeasureHostRequest { host: "alpha".into() }).await.unwrap().into_inner();
        let (_, live) = get_page(&channel, "/page/live").await;
        for shown in [format!("{watched:?}"), format!("{recorded:?}"), format!("{measured:?}"), live] {
            assert!(shown.contains("web-0") && !shown.contains("secret"), "{shown}");
        }
        assert_eq!(client.read_usage(usage("secret-0")).await.unwrap_err().code(), Code::PermissionDenied);
        let logs = proto::LogsRequest { host: "alpha".into(), instances: vec!["secret-0".into()], ..<_>::default() };
        assert_eq!(client.logs(logs).await.unwrap_err().code(), Code::PermissionDenied);

        for path in ["instances/web-0", "instances/web-0/usage?range=hour", "usage", "hosts/alpha", "volume-jobs"] {
            let (status, body) = get_page(&channel, &format!("/page/{path}")).await;
            assert!(status == 200 && !body.contains("secret"), "{path}: {status}: {body}");
        }
        for path in ["", "/log", "/console", "/usage?range=hour", "/restore-points"] {
            let (status, body) = get_page(&channel, &format!("/page/instances/secret-0{path}")).await;
            let absent = get_page(&channel, &format!("/page/instances/absent-0{path}")).await;
            assert!(!body.contains("alpha"), "{path}: {body}");
            assert_eq!((status, body.replace("secret", "absent")), absent, "{path}: like a VM that does not exist");
        }
        assert_eq!(get_page(&channel, "/page/tasks").await.0, 403);
    }
    let (code, top) = hosts[1].run_as(&ann, "top");
    assert!(code == 0 && top.contains("web-0") && !top.contains("secret"), "{top}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_user_operates_only_their_own_vms() {
    let (hosts, ann) = start_limited().await;
    for host in &hosts {
        for command in
            ["vm stop secret", "node cordon alpha", "node drain alpha", "task ls", "what-if lose alpha", "doctor"]
        {
            host.assert_fails(&ann, command, "this user is limited to app, web");
        }
        for command in ["vm restart secret", "vm pause secret-0", "vm move secret --to beta", "vm stop web secret"] {
            host.assert_fails(&ann, command, "secret");
        }
    }
    let [alpha, beta] = &hosts;
    assert_eq!(alpha.run_local("vm ls").matches("running").count(), 3);
    for command in ["vm restart web", "vm move app", "vm stop web --wait", "vm start web --wait", "volume jobs"] {
        let (code, text) = beta.run_as(&ann, command);
        assert_eq!(code, 0, "{command}: {text}");
    }
    // Fake units have no hypervisor or journal, so these must only get as far as they do for root.
    for command in ["vm pause web", "vm resume web", "logs web"] {
        let socket = beta.host.dir.path().join("run/api.sock").display().to_string();
        let (code, out, err) = run(&command.split(' ').chain(["--socket", &socket]).collect::<Vec<_>>());
        assert_eq!(beta.run_as(&ann, command), (code, out + &err), "{command}");
    }

    let mut client = ApiClient::new(channel(beta.port, user::client(Path::new(&ann)).unwrap()));
    for (instance, is_denied) in [("web-0", false), ("secret-0", true)] {
        let request = proto::AttachRequest { instance: instance.to_owned(), ..<_>::default() };
        let serial = client.attach(tokio_stream::once(request.clone())).await;
        let graphical = client.attach_display(tokio_stream::once(request)).await;
        for refusal in [serial, graphical].map(|attached| attached.err().map(|status| status.code())) {
            assert_eq!(refusal == Some(Code::PermissionDenied), is_denied, "{instance}: {refusal:?}");
        }
    }
    let mut listing = tokio::process::Command::from(blixard());
    listing.args(["--host", &beta.port.to_string(), "--identity", &ann, "volume", "snapshots", "web"]);
    let _listing = listing.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap();
    wait_for("the job that lists the snapshots", async || {
        alpha.host.units.state().volume_jobs.first().cloned().ok_or(String::new())
    })
    .await;

    assert!(row(&alpha.run_local("user ls"), "ann").join(" ").contains(" app, web "));
    let listed: Value = serde_json::from_str(&alpha.run_local("user ls --json")).unwrap();
    let expires = &listed["users"][0]["expires"];
    let own: Value = serde_json::from_str(&alpha.run_as(&ann, "whoami --json").1).unwrap();
    assert_eq!(
        own,
        json!({ "name": "ann", "role": "operator", "vms": ["app", "web"], "expires": expires, "node": "alpha" })
    );
    assert_eq!(row(&beta.run_as(&ann, "whoami").1, "VMs"), ["VMs", "app,", "web"]);
    assert!(alpha.run_local("whoami").contains("role     admin\nVMs      all\nexpires  never\n"));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_admin_is_not_added_with_a_limit() {
    let fixture = Fixture::start().await;
    let file = fixture.host.dir.path().join("ann.pem");
    let add = |role| ["user", "add", "ann", "--role", role, "--vm", "web", "--out", file.to_str().unwrap()];
    assert!(fixture.fails(&add("admin")).contains("cannot limit an admin"));
    let refusing = Proxy::with_responses(&fixture.host, |rpc| {
        (rpc == "AddUser").then(|| Err(tonic::Status::failed_precondition("refused")))
    });
    let refusing = refusing.await;
    assert!(!refusing.command(&add("viewer")).output().unwrap().status.success());
    assert!(!file.exists());

    let mut request = proto::AddUserRequest::decode(refusing.last("AddUser")).unwrap();
    assert_eq!(request.user, None);
    request.limited_user.as_mut().unwrap().role = "admin".to_owned();
    let refusal = fixture.agent.client().await.add_user(request).await.unwrap_err();
    assert!(refusal.message().contains("an admin cannot be limited"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_reason_names_another_vm_to_a_limited_user() {
    let ([alpha, beta], ann) = start_limited().await;
    let apply = |vms: &[(&str, &str)]| {
        let file =
            write(alpha.host.dir.path(), "vms.json", manifest_of(r#""scheduling": { "preemption": true }"#, vms));
        alpha.run_local(&format!("apply {file} --yes"));
    };
    let assert_hidden = |command: &str| {
        let text = beta.run_as(&ann, command).1.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(text.contains("another VM") && !text.contains("secret"), "{command}: {text}");
    };
    let secret = ("secret", r#", "diskMiB": 8"#);
    let app = ("app", r#", "minHealthySeconds": 0, "placement": { "antiAffinity": ["secret"] }"#);
    alpha.run_local("vm stop app --wait");
    apply(&[secret, app]);
    alpha.run_local("vm start app --wait");
    assert_hidden("vm move app --to alpha");

    apply(&[secret, app, ("topsecret", r#", "host": "beta", "priority": 900, "memoryOverheadMiB": 3850"#)]);
    alpha.agent.wait_for_status("the preemption", |status| status.instances[0].state == "pending").await;
    assert!(alpha.run_local("explain app --json").contains("runs secret-0"));
    for command in ["status --json", "vm ls --json", "explain app --json"] {
        assert_hidden(command);
    }
    apply(&[secret, app]);
    alpha.agent.wait_for_status("the removal", |status| status.instances.len() == 2).await;
    assert_hidden("events");
}
