//! Remote users: the permissions of each role, revocation and expiry.

mod authors;
mod limited;
mod listed_hosts;

use std::io::{BufRead as _, BufReader};
use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use blixard_cluster::pki::user;
use blixard_cluster::pki::user_port::API_NAME;
use blixard_daemon::api::middleware::permissions;
use blixard_model::types::UserRole;
use blixard_proto::api as proto;
use blixard_proto::api::api_client::ApiClient;
use blixard_proto::rpc::Rpc;
use blixard_testkit::agents::{Agent, Host, free_address, runner, wait_for};
use hyper_util::rt::TokioIo;
use prost::Message as _;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use serde_json::Value;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;

use super::follow::{spawn, wait_for_exit};
use super::{blixard, decode_output, expect_error, run};

/// A host with the user port enabled.
struct UserPortHost {
    host: Host,
    port: SocketAddr,
    agent: Agent,
}

async fn start<const N: usize>(hosts: [Host; N]) -> [UserPortHost; N] {
    let all = hosts.map(|mut host| {
        let port = free_address();
        host.tables = format!("[web]\nlisten = \"{port}\"\n");
        UserPortHost { agent: host.start(), host, port }
    });
    for open in &all {
        open.agent.wait_for_status("all hosts", |status| status.nodes.len() == N && status.problems.is_empty()).await;
    }
    all
}

impl UserPortHost {
    /// Runs a command over the local socket, asserts that it succeeds and returns standard output.
    fn run_local(&self, command: &str) -> String {
        let socket = self.host.dir.path().join("run/api.sock");
        let output =
            blixard().args(command.split(' ')).arg("--socket").arg(socket).current_dir(&self.host.dir).output();
        let (code, out, err) = decode_output(&output.unwrap());
        assert_eq!(code, 0, "{command}: {err}");
        out
    }

    /// Adds a user named after `role` and returns the path of the identity file.
    fn add_user(&self, role: &str) -> String {
        self.run_local(&format!("user add {role} --role {role} --config config.toml"));
        format!("{}/{role}.pem", self.host.dir.path().display())
    }

    /// Runs a command as a remote user. Returns the exit status and standard output followed by standard error.
    fn run_as(&self, identity: &str, command: &str) -> (i32, String) {
        let port = self.port.to_string();
        let (code, out, err) =
            run(&[vec!["--host", &port, "--identity", identity], command.split(' ').collect()].concat());
        (code, out + &err)
    }

    fn assert_fails(&self, identity: &str, command: &str, words: &str) {
        let (code, output) = self.run_as(identity, command);
        assert!(code != 0 && output.contains(words), "{command}: {code}: {output}");
    }

    fn audited_actions(&self) -> Vec<String> {
        let events = self.run_local("events --json");
        let events = events.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
        events
            .filter(|event| event["person"].is_string())
            .map(|event| event["reason"].as_str().unwrap().to_owned())
            .collect()
    }
}

fn channel(port: SocketAddr, tls: ClientConfig) -> Channel {
    let tls = tokio_rustls::TlsConnector::from(Arc::new(tls));
    Endpoint::from_static("http://agent").connect_with_connector_lazy(tower::service_fn(move |_| {
        let tls = tls.clone();
        async move {
            tls.connect(API_NAME.try_into().unwrap(), tokio::net::TcpStream::connect(port).await?)
                .await
                .map(TokioIo::new)
        }
    }))
}

/// Calls an RPC with an empty body, which has no side effects, and returns the status code.
async fn probe_rpc(channel: &Channel, call: &str) -> Code {
    let request = http::Request::post(format!("/blixard.api.v1.Api/{call}")).body(tonic::body::Body::empty());
    let response = channel.clone().oneshot(request.unwrap()).await.unwrap();
    tonic::Status::from_header_map(response.headers()).expect(call).code()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_rpc_is_denied_to_insufficient_roles_and_unauthenticated_clients() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let calls: Vec<_> = Rpc::ALL.iter().map(|rpc| rpc.name()).chain(["Later"]).collect();
    for role in UserRole::ALL {
        let channel = channel(alpha.port, user::client(Path::new(&alpha.add_user(role.as_str()))).unwrap());
        for call in &calls {
            let is_refused = probe_rpc(&channel, call).await == Code::PermissionDenied;
            assert_eq!(is_refused, !permissions::allowed_rpcs(role, &<_>::default()).contains(call), "{role}: {call}");
        }
        alpha.run_local(&format!("user rm {role}"));
        for call in &calls {
            assert_eq!(
                probe_rpc(&channel, call).await,
                Code::Unauthenticated,
                "the connection was open before: {call}"
            );
        }
    }
    let anonymous = channel(alpha.port, blixard_cluster::pki::unverified_client());
    assert_eq!(probe_rpc(&anonymous, "Status").await, Code::Unauthenticated);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_forwards_a_request_with_the_users_name_and_role() {
    let mut hosts = Host::uninitialised(["alpha", "beta"]);
    hosts[1].role = "worker";
    for host in &mut hosts {
        host.servers.truncate(1);
    }
    let [alpha, beta] = start(hosts).await;
    let viewer = beta.add_user("viewer");
    let operator = alpha.add_user("operator");
    assert_eq!(beta.run_as(&viewer, "status").0, 0);
    beta.assert_fails(&viewer, "node cordon beta", "requires the role operator, but viewer has the role viewer");
    beta.assert_fails(&operator, "node drain beta --abandon-volumes", "abandoning volumes requires the role admin");
    beta.assert_fails(&operator, "volume backup --to /nowhere", "run it on the host");
    assert_eq!(beta.run_as(&operator, "node cordon beta").0, 0);

    let mut client = ApiClient::new(channel(beta.port, user::client(Path::new(&operator)).unwrap()));
    for abandon_volumes in [true, false] {
        let mut request = tonic::Request::new(proto::SetAvailabilityRequest {
            name: "beta".to_owned(),
            availability: 0,
            abandon_volumes,
            ..<_>::default()
        });
        for name in ["blixard-person", "blixard-role", proto::SUDO_USER] {
            request.metadata_mut().insert(name, "admin".parse().unwrap());
        }
        let refused = client.set_availability(request).await.err().map(|status| status.code());
        assert_eq!(
            refused,
            abandon_volumes.then_some(Code::PermissionDenied),
            "identity headers from a user are ignored"
        );
    }
    let actions = alpha.audited_actions();
    assert!(actions[0].ends_with("@beta: add the user viewer as viewer"), "{actions:?}");
    assert_eq!(actions[2..], ["operator: cordon beta", "operator: uncordon beta"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_user_closes_their_stream_and_an_expired_user_is_rejected() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let viewer = alpha.add_user("viewer");
    let mut command = blixard();
    command.env("BLIXARD_HOST", alpha.port.to_string()).env("BLIXARD_IDENTITY", &viewer).args(["events", "--follow"]);
    let mut following = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    assert!(BufReader::new(following.stdout.as_mut().unwrap()).lines().next().is_some());
    alpha.run_local("user rm viewer");
    wait_for("the command to exit", async || following.try_wait().unwrap().ok_or("the process is running".to_owned()))
        .await;
    let (code, _, err) = decode_output(&following.wait_with_output().unwrap());
    assert!(code == 1 && err.contains("no user of this cluster has this certificate"), "{code}: {err}");

    alpha.run_local("user add brief --role viewer --ttl 1s");
    wait_for("the user to expire", async || {
        Some(alpha.run_local("user ls")).filter(|list| list.contains("expired")).ok_or(String::new())
    })
    .await;
    alpha.assert_fails(&viewer.replace("viewer", "brief"), "status", "the user brief has expired");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_followed_log_ends_with_an_error_when_its_user_is_removed() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    alpha.run_local(&format!("vm create web --disk 0 --runner {} --vcpus 1 --memory 100 --no-kvm", runner("web-0")));
    let mut command = blixard();
    command.env("BLIXARD_HOST", alpha.port.to_string()).env("BLIXARD_IDENTITY", alpha.add_user("viewer"));
    command.args(["logs", "web", "--follow"]);
    let following = spawn(command);
    // Running another command to completion gives the first one time to start following.
    assert_eq!(alpha.run_as(&alpha.add_user("admin"), "explain web").0, 0);
    alpha.run_local("user rm viewer");
    let (code, err) = wait_for_exit(following).await;
    assert!(code == 1 && err.contains("error: no user of this cluster has this certificate"), "{code}: {err}");
}

/// Returns the number of subject alternative names in the certificate that a client gets.
async fn subject_alt_name_count(port: SocketAddr, tls: ClientConfig) -> Result<usize, String> {
    let tcp = tokio::net::TcpStream::connect(port).await.unwrap();
    let tls = tokio_rustls::TlsConnector::from(Arc::new(tls)).connect(API_NAME.try_into().unwrap(), tcp).await;
    let tls = tls.map_err(|error| error.to_string())?;
    let (_, certificate) =
        x509_parser::parse_x509_certificate(&tls.get_ref().1.peer_certificates().unwrap()[0]).unwrap();
    Ok(certificate.subject_alternative_name().unwrap().unwrap().value.general_names.len())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_host_without_the_secret_serves_stock_clients_and_released_command_lines() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let request = proto::CreateTokenRequest { ttl_ms: 3_600_000, role: String::new() };
    let token = alpha.agent.client().await.create_token(request).await.unwrap().into_inner().token;
    let [mut beta] = Host::uninitialised(["beta"]);
    let port = free_address();
    beta.servers.insert(0, alpha.host.servers[0].clone());
    beta.token = Some(token);
    beta.tables = format!("[web]\nlisten = \"{port}\"\n");
    let agent = beta.start();
    agent.wait_for_status("both hosts", |status| status.nodes.len() == 2).await;

    let mut roots = rustls::RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(alpha.run_local("cluster authority --pem").as_bytes()).unwrap()).unwrap();
    #[expect(deprecated, reason = "the agent uses this provider")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.reverse();
    let stock = ClientConfig::builder_with_provider(provider.into()).with_safe_default_protocol_versions().unwrap();
    let stock = stock.with_root_certificates(roots).with_no_client_auth();
    assert_eq!(
        wait_for("a certificate that verifies", async || subject_alt_name_count(port, stock.clone()).await).await,
        2
    );
    let own = user::client(Path::new(&alpha.add_user("viewer"))).unwrap();
    assert_eq!(subject_alt_name_count(port, own).await, Ok(1), "released versions accept only the node's URI");
    let refused = probe_rpc(&channel(port, stock), "Status").await;
    assert_eq!(refused, Code::Unauthenticated, "a client without a certificate needs a password");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_quorum_a_user_is_limited_to_stale_viewer_reads() {
    let [alpha, beta, gamma] = start(Host::uninitialised(["alpha", "beta", "gamma"])).await;
    alpha
        .agent
        .wait_for_status("three servers", |status| status.cluster.as_ref().is_some_and(|cluster| cluster.servers == 3))
        .await;
    let admin = alpha.add_user("admin");
    assert_eq!(alpha.run_as(&admin, "user ls").0, 0);
    beta.agent.stop().await;
    gamma.agent.stop().await;
    assert_eq!(alpha.run_as(&admin, "node ls --stale").0, 0);
    alpha.assert_fails(&admin, "user ls --stale", "no quorum confirmed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_users_certificate_opens_no_other_port_and_trusts_no_other_authority() {
    let ([alpha], [other]) = tokio::join!(start(Host::uninitialised(["alpha"])), start(Host::uninitialised(["other"])));
    let admin = alpha.add_user("admin");
    let mut between_hosts = ApiClient::new(channel(alpha.host.address, user::client(Path::new(&admin)).unwrap()));
    let refused = between_hosts.status(proto::StatusRequest::default()).await.unwrap_err();
    assert!(std::error::Error::source(&refused).is_some(), "the connection itself is refused: {refused:?}");
    assert!(
        expect_error(&["--host", &alpha.host.address.to_string(), "--identity", &admin, "status"], 2)
            .contains("not the cluster port")
    );
    other.assert_fails(&admin, "status", "belongs to a different cluster");

    let before = alpha.run_local("cluster authority");
    alpha.run_local("cluster rotate-ca");
    alpha.agent.wait_until_healthy().await;
    alpha.assert_fails(&admin, "status", "after `Cluster:` in the file");
    std::fs::write(
        &admin,
        std::fs::read_to_string(&admin).unwrap().replace(&before, &alpha.run_local("cluster authority")),
    )
    .unwrap();
    assert_eq!(alpha.run_as(&admin, "status").0, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_add_never_overwrites_a_file_and_leaves_none_on_failure() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let admin = alpha.add_user("admin");
    alpha.assert_fails(&admin, &format!("user add second --role viewer --out {admin}"), "so no user was added");
    alpha.assert_fails(&admin, &format!("user add admin --role viewer --out {admin}.2"), "user admin already exists");
    assert!(!Path::new(&format!("{admin}.2")).exists());
    assert_eq!(std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(&admin).unwrap()) & 0o777, 0o600);
    alpha.assert_fails(&admin, "status --socket /run/other.sock", "omit one of them");
    assert!(
        expect_error(&["--identity", &admin, "status", "--socket", &format!("{admin}.sock")], 2).contains("omit one"),
        "the request would be sent as root instead of the user"
    );
    assert!(expect_error(&["status", "--host", "alpha"], 2).contains("before the command"));
    let closed = free_address().to_string();
    assert!(expect_error(&["--host", &closed, "--identity", &admin, "status"], 2).contains("services.blixard.web"));
    assert!(
        expect_error(&["--host", &closed, "--identity", "/dev/zero", "status"], 2).contains("the limit is 65536 bytes")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_completed_after_its_users_removal_is_rejected() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let channel = channel(alpha.port, user::client(Path::new(&alpha.add_user("admin"))).unwrap());
    let message = proto::CreateTokenRequest { ttl_ms: 600_000, role: String::new() }.encode_to_vec();
    let frame = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], &message[..]].concat();
    let (unfinished, pieces) = tokio::sync::mpsc::channel::<std::io::Result<_>>(1);
    unfinished.send(Ok(frame)).await.unwrap();
    let body = tonic::body::Body::new(axum::body::Body::from_stream(ReceiverStream::new(pieces)));
    let response = tokio::spawn(
        channel.clone().oneshot(http::Request::post("/blixard.api.v1.Api/CreateToken").body(body).unwrap()),
    );
    drop(unfinished.reserve().await);
    // This call follows the unfinished one on the same connection, so the server has received both.
    ApiClient::new(channel).list_users(proto::ListUsersRequest::default()).await.unwrap();
    alpha.run_local("user rm admin");
    drop(unfinished);
    let refusal = tonic::Status::from_header_map(response.await.unwrap().unwrap().headers());
    assert!(refusal.is_some_and(|refusal| refusal.message().contains("no user of this cluster")));
    assert_eq!(alpha.run_local("token ls --json").trim(), r#"{"tokens":[]}"#);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_limit_on_open_calls_is_per_user() {
    let [alpha] = start(Host::uninitialised(["alpha"])).await;
    let viewer = alpha.add_user("viewer");
    let operator = alpha.add_user("operator");
    let mut client = ApiClient::new(channel(alpha.port, user::client(Path::new(&viewer)).unwrap()));
    let mut open = Vec::new();
    for _ in 0..32 {
        open.push(client.watch_status(proto::StatusRequest::default()).await.unwrap());
    }
    alpha.assert_fails(&viewer, "status", "too many open calls: this host allows 32 per user");
    assert_eq!(alpha.run_as(&operator, "status").0, 0);
    open.pop();
    assert_eq!(alpha.run_as(&viewer, "status").0, 0);
    let host = "alpha".to_owned();
    let instances = vec!["web-0".to_owned()];
    let refused = client
        .logs(proto::LogsRequest { host, instances, newest: Some(10_001), ..proto::LogsRequest::default() })
        .await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}
