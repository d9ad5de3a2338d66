//! The HTTP routes of the local socket, the web port and the metrics port, with their methods.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use blixard_testkit::agents::{Host, free_address, wait_for};
use http::{Method, Request, StatusCode, header};
use http_body_util::Empty;
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;

use super::super::{blixard, decode_output};
use super::{Interface, assert_compatible, released};

const FILE: &str = "routes.txt";
/// One RPC represents the gRPC service, whose methods are listed in `protocols.txt`.
const CALL: &str = "/blixard.api.v1.Api/Status";

#[tokio::test(flavor = "multi_thread")]
async fn released_routes_are_still_served() {
    let [mut host] = Host::uninitialised(["alpha"]);
    let web = free_address();
    let metrics = free_address();
    host.tables = format!("[web]\nlisten = \"{web}\"\n[metrics]\nlisten = \"{metrics}\"\n");
    let agent = host.start();
    agent.wait_until_healthy().await;
    let socket = host.dir.path().join("run/api.sock");
    let mut add_user = blixard();
    add_user.args(["user", "add", "ada", "--role", "admin", "--socket"]).arg(&socket).current_dir(&host.dir);
    let (status, _, error) = decode_output(&add_user.output().unwrap());
    assert_eq!(status, 0, "{error}");
    let tls =
        TlsConnector::from(Arc::new(blixard_cluster::pki::user::client(&host.dir.path().join("ada.pem")).unwrap()));
    let name = blixard_cluster::pki::user_port::API_NAME.try_into().unwrap();
    let connect =
        async |port| wait_for("the port", async || TcpStream::connect(port).await.map_err(|e| e.to_string())).await;

    let mut interface = served("socket", UnixStream::connect(&socket).await.unwrap()).await;
    interface.extend(served("web", tls.connect(name, connect(web).await).await.unwrap()).await);
    interface.extend(served("metrics", connect(metrics).await).await);
    assert_compatible(FILE, &interface);
}

/// Returns the routes that a listener serves, with the methods from the `Allow` header of each 405 response.
async fn served(listener: &str, stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Interface {
    let handshake = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream));
    let (mut client, connection) = handshake.await.unwrap();
    tokio::spawn(connection);
    let mut interface = Interface::new();
    for path in paths() {
        let uri = format!("http://agent{}", path.replace(['{', '}'], ""));
        let request = Request::builder().method(Method::TRACE).uri(uri).body(Empty::<Bytes>::new()).unwrap();
        let response = client.send_request(request).await.unwrap();
        if response.status() == StatusCode::METHOD_NOT_ALLOWED {
            let methods = response.headers()[header::ALLOW].to_str().unwrap().split(',');
            interface.insert(format!("{listener} {path}"), methods.map(str::to_owned).collect());
        }
    }
    interface
}

/// Returns the paths to probe: the released paths and those in the source, because a router cannot list its routes.
fn paths() -> BTreeSet<String> {
    let mut paths = BTreeSet::from([CALL.to_owned()]);
    paths
        .extend(released(FILE).lines().filter_map(|line| Some(line.split_once(": ")?.0.split_once(' ')?.1.to_owned())));
    add_routes_below(&Path::new(env!("CARGO_MANIFEST_DIR")).join("daemon/src"), &mut paths);
    paths
}

fn add_routes_below(path: &Path, paths: &mut BTreeSet<String>) {
    if path.is_dir() {
        for entry in std::fs::read_dir(path).unwrap() {
            add_routes_below(&entry.unwrap().path(), paths);
        }
    } else {
        let source = std::fs::read_to_string(path).unwrap_or_default();
        paths.extend(source.split(".route(\"").skip(1).filter_map(|rest| Some(rest.split_once('"')?.0.to_owned())));
    }
}
