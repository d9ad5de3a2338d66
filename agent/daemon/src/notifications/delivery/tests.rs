use axum::Router;
use axum::extract::Path as UrlPath;
use axum::routing::any;
use http::{HeaderMap, StatusCode};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use super::*;
use crate::http_listener::{accept, serve_connection};
use crate::notifications::message::tests::hostile;

/// Starts a server that responds with the status in a request's path. Returns its URL, and the requests.
async fn receiver() -> (String, mpsc::UnboundedReceiver<(HeaderMap, String)>) {
    let (sender, requests) = mpsc::unbounded_channel();
    let respond = move |UrlPath(status): UrlPath<u16>, headers: HeaderMap, body: String| {
        sender.send((headers, body)).unwrap();
        async move { StatusCode::from_u16(status).unwrap() }
    };
    let routes = Router::new().route("/{status}", any(respond));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(accept(listener, move |tcp| serve_connection(tcp, routes.clone(), http::Extensions::new())));
    (url, requests)
}

fn at(url: String) -> Endpoint {
    Endpoint { url: UrlSource::Given(url), token_file: None }
}

#[tokio::test]
async fn hostile_text_arrives_unchanged_with_secrets_from_files_as_editors_save_them() {
    let (url, mut requests) = receiver().await;
    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("url"), format!("\u{feff}{url}/204\r\n\r\n")).unwrap();
    std::fs::write(dir.path().join("token"), "se\"cr\\et\n").unwrap();
    let endpoint =
        Endpoint { url: UrlSource::File(dir.path().join("url")), token_file: Some(dir.path().join("token")) };
    let message = hostile();

    send(&Target::Webhook(endpoint.clone()), &message).await.unwrap();
    let (headers, body) = requests.recv().await.unwrap();
    assert_eq!(serde_json::from_str::<serde_json::Value>(&body).unwrap(), message.json());
    assert_eq!([&headers["authorization"], &headers["idempotency-key"]], ["Bearer se\"cr\\et", &message.id]);

    send(&Target::Ntfy(endpoint), &message).await.unwrap();
    let (headers, body) = requests.recv().await.unwrap();
    assert!(message.text().starts_with(&body) && (3990..=4000).contains(&body.len()), "{body}");
    assert_eq!([&headers["title"], &headers["priority"]], [&message.title(), "high"]);
}

#[tokio::test]
async fn a_failure_names_its_cause_and_no_secret() {
    let (url, _requests) = receiver().await;
    assert_eq!(ping(&at(format!("{url}/401?secret"))).await.unwrap_err(), "HTTP status 401");
    assert!(ping(&at(format!("{url}/301"))).await.unwrap_err().contains("redirects are not followed"));
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("url");
    let endpoint = Endpoint { url: UrlSource::File(file.clone()), token_file: None };
    assert!(check_files(&endpoint).await.unwrap_err().contains("No such file"));
    let long = "secret".repeat(1000);
    for (content, cause) in
        [("", "one line"), ("secret\nsecret", "one line"), ("file:///secret", "https://"), (&long, "4096")]
    {
        std::fs::write(&file, content).unwrap();
        let error = ping(&endpoint).await.unwrap_err();
        assert!(error.contains(cause) && !error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn a_command_reads_an_email_and_its_failure_is_quoted() {
    let dir = tempfile::tempdir().unwrap();
    let shell =
        |script: &str| Target::Command(["sh", "-c", script, dir.path().to_str().unwrap()].map(str::to_owned).into());
    let message = hostile();
    send(&shell("cat >$0/mail; printf %s \"$BLIXARD_JSON\" >$0/json; head -c 1000000 /dev/zero"), &message)
        .await
        .unwrap();
    let written = ["mail", "json"].map(|name| std::fs::read_to_string(dir.path().join(name)).unwrap());
    assert_eq!(written, [message.email(), message.json().to_string()]);
    let error = send(&shell("echo 'no route' >&2; exit 75"), &message).await.unwrap_err();
    assert_eq!(error, "the command failed with exit status: 75: no route");
}
