use std::sync::Arc;

use axum::Router;
use http::{HeaderMap, StatusCode, Uri};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::config::notifications::Webhook;
use crate::http_listener::{accept, serve_connection};
use crate::notifications::message::tests::hostile;

pub struct Received {
    /// The method and the path.
    pub line: String,
    pub headers: HeaderMap,
    pub body: String,
}

/// Starts a server that responds with the status and the body from `respond`. Returns its URL, and the requests.
pub async fn receiver(
    respond: impl Fn(&Received) -> (u16, String) + Send + Sync + 'static,
) -> (String, mpsc::UnboundedReceiver<Received>) {
    let (sender, requests) = mpsc::unbounded_channel();
    let respond = Arc::new(respond);
    let routes = Router::new().fallback(move |method: http::Method, uri: Uri, headers: HeaderMap, body: String| {
        let request = Received { line: format!("{method} {uri}"), headers, body };
        let (status, response) = respond(&request);
        sender.send(request).unwrap();
        async move { (StatusCode::from_u16(status).unwrap(), response) }
    });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(accept(listener, move |tcp| serve_connection(tcp, routes.clone(), http::Extensions::new())));
    (url, requests)
}

fn at(url: String) -> HttpEndpoint {
    HttpEndpoint { url: UrlSource::Given(url), token_file: None }
}

#[tokio::test]
async fn hostile_text_arrives_unchanged_with_secrets_from_files_as_editors_save_them() {
    let (url, mut requests) = receiver(|_| (204, String::new())).await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("url"), format!("\u{feff}{url}/\r\n\r\n")).unwrap();
    std::fs::write(dir.path().join("token"), "se\"cr\\et\n").unwrap();
    let endpoint =
        HttpEndpoint { url: UrlSource::File(dir.path().join("url")), token_file: Some(dir.path().join("token")) };
    let message = hostile().with_link(Some("https://example.org"));

    let webhook = Webhook { endpoint: endpoint.clone(), method: Method::Post, headers: BTreeMap::new(), body: None };
    send(&NotificationTarget::Webhook(webhook), &message).await.unwrap();
    let Received { headers, body, .. } = requests.recv().await.unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&body).unwrap(), message.json());
    assert_eq!([&headers["authorization"], &headers["idempotency-key"]], ["Bearer se\"cr\\et", &message.id]);

    send(&NotificationTarget::Ntfy(endpoint), &message).await.unwrap();
    let Received { headers, body, .. } = requests.recv().await.unwrap();
    let (start, end) = body.rsplit_once('…').unwrap();
    assert!(message.text().starts_with(start) && message.text().ends_with(end), "{body}");
    assert!((3990..=4000).contains(&body.len()), "{body}");
    assert_eq!(headers["click"], "https://example.org/#/tasks");
    assert_eq!([&headers["title"], &headers["priority"]], [&message.title(), "high"]);
}

#[tokio::test]
async fn a_failure_names_its_cause_and_no_secret() {
    let (url, _requests) =
        receiver(|request| (request.line["GET /".len()..][..3].parse().unwrap(), String::new())).await;
    assert_eq!(ping(&at(format!("{url}/401?secret"))).await.unwrap_err().to_string(), "HTTP status 401");
    assert!(ping(&at(format!("{url}/301"))).await.unwrap_err().to_string().contains("redirects are not followed"));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("url");
    let endpoint = HttpEndpoint { url: UrlSource::File(file.clone()), token_file: None };
    assert!(check_files(&endpoint).await.unwrap_err().contains("No such file"));
    let long = "secret".repeat(1000);
    for (content, cause) in
        [("", "one line"), ("secret\nsecret", "one line"), ("file:///secret", "https://"), (&long, "4096")]
    {
        std::fs::write(&file, content).unwrap();
        let error = ping(&endpoint).await.unwrap_err().to_string();
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn a_command_reads_an_email_and_its_failure_is_quoted() {
    let dir = tempfile::tempdir().unwrap();
    let shell = |script: &str| {
        NotificationTarget::Command(["sh", "-c", script, dir.path().to_str().unwrap()].map(str::to_owned).into())
    };
    let message = hostile();
    send(&shell("cat >$0/mail; printf %s \"$BLIXARD_JSON\" >$0/json; head -c 1000000 /dev/zero"), &message)
        .await
        .unwrap();
    let written = ["mail", "json"].map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap());
    assert_eq!(written, [message.email(), message.json().to_string()]);
    let error = send(&shell("echo 'no route' >&2; exit 75"), &message).await.unwrap_err();
    assert_eq!(error, DeliveryFailure::Target("the command failed with exit status: 75: no route".to_owned()));
    assert!(matches!(send(&shell("exit 65"), &message).await, Err(DeliveryFailure::Refused(_))));
}

#[tokio::test]
async fn a_long_response_is_quoted_without_the_secrets_that_it_repeats() {
    let (url, mut requests) = receiver(|Received { line, headers, .. }| {
        (400, format!("{line} {:?} {:?}\n{}", headers["authorization"], headers["x-key"], "x".repeat(1 << 20)))
    })
    .await;
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "first-secret").unwrap();
    let headers = json!({ "X-Key": "second", "content-type": "text/json" });
    let webhook = json!({ "url": format!("{url}/third"), "token_file": token.path(), "headers": headers });
    let target = NotificationTarget::Webhook(serde_json::from_value(webhook).unwrap());
    let error = send(&target, &hostile()).await.unwrap_err().to_string();
    assert!(error.starts_with(r#"HTTP status 400: POST *** "Bearer ***" "***" xxx"#) && error.len() < 330, "{error}");
    let request = requests.recv().await.unwrap();
    assert_eq!(Vec::from_iter(request.headers.get_all("content-type")), ["text/json"]);
}
