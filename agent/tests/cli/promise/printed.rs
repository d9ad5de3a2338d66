//! Compatibility of the JSON output and exit statuses of `blixard`.

use std::collections::HashMap;
use std::convert::Infallible;
use std::path::Path;
use std::sync::LazyLock;

use http::{HeaderName, HeaderValue};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use protox::prost::Message as _;
use protox::prost_reflect::{DescriptorPool, DynamicMessage, Kind, MapKey, MessageDescriptor, Value as Field};
use serde_json::Value;
use tokio::net::UnixListener;

use super::super::{blixard, decode_output, run, write};
use super::protocols::protocols;
use super::{Interface, assert_compatible, assert_no_breaking_changes};

/// The only source file that defines the names of the event kinds.
const EVENT_KIND_SOURCE: &str = include_str!("../../../core/src/state/events/kind.rs");

/// The value of every string, and the key of every map, in a response with all fields set.
pub const SAMPLE_NAME: &str = "<name>";

/// Commands that print JSON, with their arguments. `vm stop` represents those that print only a message.
const JSON: &[(&str, &[&str])] = &[
    ("apply", &["MANIFEST"]),
    ("cluster transfer-leader", &[]),
    ("doctor", &[]),
    ("events", &[]),
    ("explain", &["web"]),
    ("manifest ls", &[]),
    ("manifest rollback", &[]),
    ("node ls", &[]),
    ("node show", &["NAME"]),
    ("plan", &["MANIFEST"]),
    ("plan", &["--rehearse", "MANIFEST"]),
    ("status", &[]),
    ("task ls", &[]),
    ("task run", &["--memory", "32M", "--", "true"]),
    ("token create", &[]),
    ("token ls", &[]),
    ("user ls", &[]),
    ("vm firewall", &["web"]),
    ("vm ls", &[]),
    ("vm reach", &["web", "db", "tcp/80"]),
    ("vm show", &["NAME"]),
    ("vm stop", &["web"]),
    ("vm volumes", &[]),
    ("volume verify", &["web-0", "--boot"]),
];
/// The commands in `json.txt`. The rest are in `json-others.txt`.
const BY_FIELD: [&str; 4] = ["events", "status", "task ls", "vm show"];
/// Commands that print JSON only if the agent's response is not empty.
const JSON_IF_NONEMPTY: &[(&str, &[&str])] = &[("cluster authority", &[]), ("top", &[]), ("volume jobs", &[])];

#[tokio::test(flavor = "multi_thread")]
async fn released_json_output_is_compatible() {
    let dir = tempfile::tempdir().unwrap();
    let mut fields = Interface::new();
    let mut failed = Vec::new();
    let manifest = write(dir.path(), "manifest.json", r#"{ "version": 1, "vms": {} }"#);
    for (socket, name) in start_mock_agents(dir.path()).iter().zip([SAMPLE_NAME, ""]) {
        let extra = if name.is_empty() { &[] } else { JSON_IF_NONEMPTY };
        for (subcommand, arguments) in JSON.iter().chain(extra) {
            let filled = arguments.iter().map(|argument| match *argument {
                "NAME" => name,
                "MANIFEST" => &manifest,
                argument => argument,
            });
            let mut command = blixard();
            command.args(subcommand.split(' ')).args(["--json", "--socket", socket]).args(filled).current_dir(&dir);
            let (_, out, err) = decode_output(&command.output().unwrap());
            match out.lines().next() {
                Some(first) => add(subcommand, &serde_json::from_str(first).unwrap(), &mut fields),
                None => failed.push(format!("`{subcommand}` prints nothing for {name:?}: {err}")),
            }
        }
    }
    assert_no_breaking_changes("json.txt", &failed);
    let texts = EVENT_KIND_SOURCE.lines().filter_map(|line| line.split_once("=> \"")?.1.strip_suffix("\","));
    let kinds = texts.filter(|text| !text.contains(' ')).map(|kind| format!("events.kind.{kind}"));
    fields.extend(kinds.map(|kind| (kind, vec!["word".to_owned()])));
    let (by_field, others) =
        fields.into_iter().partition(|(name, _)| BY_FIELD.contains(&name.split('.').next().unwrap()));
    assert_compatible("json.txt", &by_field);
    assert_compatible("json-others.txt", &others);
}

#[tokio::test(flavor = "multi_thread")]
async fn released_exit_statuses_keep_their_meaning() {
    let dir = tempfile::tempdir().unwrap();
    let [unhealthy, healthy] = start_mock_agents(dir.path());
    let wrong = write(dir.path(), "config.toml", "");
    let manifest = write(dir.path(), "manifest.json", r#"{ "version": 1, "vms": {} }"#);
    let exit_status = |arguments: &[&str]| run(arguments).0;
    let rehearse = |socket: &str| exit_status(&["plan", "--rehearse", &manifest, "--socket", socket]);
    let boot_backup = |socket: &str| exit_status(&["volume", "verify", "web-0", "--boot", "--socket", socket]);
    let statuses = [
        ("blixard agent, its configuration is wrong", exit_status(&["agent", "--config", &wrong])),
        ("blixard agent, its disk is full or broken", blixard_daemon::agent::EXIT_DISK.into()),
        ("blixard check-manifest, the file is wrong", exit_status(&["check-manifest", &wrong])),
        ("blixard check-config, the file is wrong", exit_status(&["check-config", &wrong])),
        ("blixard doctor, no agent answers", exit_status(&["doctor", "--socket", "/nowhere"])),
        ("blixard plan --rehearse, a VM has failed", rehearse(&unhealthy)),
        ("blixard plan --rehearse, a VM was not rehearsed", rehearse(&healthy)),
        ("blixard volume verify --boot, a backup has failed", boot_backup(&unhealthy)),
        ("blixard volume verify --boot, a backup was not tested", boot_backup(&healthy)),
        ("blixard vm show, the VM is unknown", exit_status(&["vm", "show", "nobody", "--socket", &healthy])),
        ("blixard vm stop, it is accepted", exit_status(&["vm", "stop", "web", "--socket", &healthy])),
        ("blixard vm stop, the command line is wrong", exit_status(&["vm", "stop", "--wrong"])),
        ("blixard status, all is well", exit_status(&["status", "--socket", &healthy])),
        ("blixard status, no agent answers", exit_status(&["status", "--socket", "/nowhere"])),
        ("blixard status, something isn't well", exit_status(&["status", "--socket", &unhealthy])),
    ];
    assert_compatible(
        "exit-status.txt",
        &statuses.map(|(when, status)| (when.to_owned(), vec![status.to_string()])).into(),
    );
}

/// Starts two mock agents and returns their sockets. The first sets every response field, the second a minimum.
pub fn start_mock_agents(dir: &Path) -> [String; 2] {
    [true, false].map(|is_full| {
        let path = dir.join(format!("{is_full}.sock"));
        tokio::spawn(serve_samples(UnixListener::bind(&path).unwrap(), is_full));
        path.display().to_string()
    })
}

/// Records the JSON type of `value` and of every nested value.
fn add(name: &str, value: &Value, interface: &mut Interface) {
    let kind = match value {
        Value::Null => "may be null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "text",
        Value::Array(elements) => {
            for element in elements {
                add(&format!("{name}.*"), element, interface);
            }
            "list"
        }
        Value::Object(fields) => {
            for (field, value) in fields {
                add(&format!("{name}.{field}"), value, interface);
            }
            "object"
        }
    };
    let kinds = interface.entry(name.to_owned()).or_default();
    if !kinds.iter().any(|known| known == kind) {
        kinds.push(kind.to_owned());
    }
}

/// Responds to every RPC with a sample message.
async fn serve_samples(listener: UnixListener, is_full: bool) {
    static PROTOCOLS: LazyLock<DescriptorPool> = LazyLock::new(protocols);

    while let Ok((stream, _)) = listener.accept().await {
        let service = service_fn(move |request: http::Request<Incoming>| async move {
            let rpc_name = request.uri().path().trim_start_matches('/').replace('/', ".");
            let mut methods = PROTOCOLS.services().flat_map(|service| service.methods().collect::<Vec<_>>());
            let method = methods.find(|method| method.full_name() == rpc_name).expect("api.proto defines the item");
            let mut message = sample(&method.output(), is_full);
            if is_full && method.name() == "StartVolumeJob" {
                // The CLI requests the result of a test copy only if its job has been running.
                let state = if starts_test_copy(method.input(), request).await { "running" } else { "succeeded" };
                message.set_field_by_name("state", Field::String(state.to_owned()));
            }
            // The CLI would follow one successor after another.
            if method.name() == "StartVolumeJob" {
                message.clear_field_by_name("successor");
            }
            let message = message.encode_to_vec();
            // A gRPC message is prefixed with a compression flag and its length.
            let length = u32::try_from(message.len()).expect("the length fits in the prefix").to_be_bytes();
            let trailers =
                http::HeaderMap::from_iter([(HeaderName::from_static("grpc-status"), HeaderValue::from_static("0"))]);
            let body = Full::new(Bytes::from([&[0], &length[..], &message].concat()));
            let body = body.with_trailers(std::future::ready(Some(Ok(trailers))));
            Ok::<_, Infallible>(
                http::Response::builder().header("content-type", "application/grpc").body(body).unwrap(),
            )
        });
        let http2 = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
        tokio::spawn(http2.serve_connection(TokioIo::new(stream), service));
    }
}

async fn starts_test_copy(input: MessageDescriptor, request: http::Request<Incoming>) -> bool {
    let body = request.into_body().collect().await.unwrap().to_bytes();
    DynamicMessage::decode(input, &body[5..]).unwrap().has_field_by_name("trial")
}

/// Returns a message with every field set if `is_full`, otherwise with only the message-typed fields set.
fn sample(of: &MessageDescriptor, is_full: bool) -> DynamicMessage {
    let mut message = DynamicMessage::new(of.clone());
    for field in of.fields() {
        let value = match field.kind() {
            Kind::Message(entry) if field.is_map() => {
                let value = sample_of(entry.map_entry_value_field().kind(), is_full);
                Field::Map(HashMap::from([(MapKey::String(SAMPLE_NAME.to_owned()), value)]))
            }
            kind => sample_of(kind, is_full),
        };
        if is_full || matches!(value, Field::Message(_)) {
            message.set_field(&field, if field.is_list() { Field::List(vec![value]) } else { value });
        }
    }
    message
}

fn sample_of(kind: Kind, is_full: bool) -> Field {
    match kind {
        Kind::Message(inner) => Field::Message(sample(&inner, is_full)),
        Kind::String => Field::String(SAMPLE_NAME.to_owned()),
        Kind::Bool => Field::Bool(true),
        Kind::Uint32 => Field::U32(1),
        Kind::Uint64 => Field::U64(1),
        kind => kind.default_value(),
    }
}
