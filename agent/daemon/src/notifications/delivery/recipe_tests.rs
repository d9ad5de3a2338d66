//! Sends the longest message with each recipe of the docs, and checks the request against the service's documented API.

use serde_json::{Value, json};

use super::send;
use super::tests::{Received, receiver};
use crate::notifications::message::tests::hostile;

const LINK: &str = "https://blixard.example.org/#/tasks";

/// Returns the options of the target `name` in the manual.
fn recipe(name: &str) -> Value {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/manual/notifications.md");
    let page = std::fs::read_to_string(page).unwrap();
    let (_, rest) = page.split_once(&format!("```nix\nservices.blixard.notifications.targets.{name} = ")).unwrap();
    let (options, _) = rest.split_once(";\n```").unwrap();
    let state = tempfile::tempdir().unwrap();
    let mut nix = std::process::Command::new("nix-instantiate");
    nix.args(["--store", "dummy://", "--eval", "--strict", "--json", "--expr", options]);
    let output = nix.env("NIX_STATE_DIR", state.path()).env("HOME", state.path()).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).unwrap()
}

/// Returns the request that a recipe makes to a local receiver, and its body.
async fn request_of(name: &str) -> (Received, Value) {
    let (server, mut requests) = receiver(|_| (200, String::new())).await;
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&token, "s3cret\n").unwrap();
    let mut fields = json!({});
    let options = recipe(name);
    for (option, value) in options.as_object().unwrap() {
        match option.as_str() {
            "type" => assert_eq!(value, "webhook"),
            "url" => fields["url"] = json!(format!("{server}/{}", text(value).splitn(4, '/').last().unwrap())),
            "urlFile" => fields["url"] = json!(server),
            "tokenFile" => fields["token_file"] = json!(token.path()),
            "body" => fields["body"] = json!(value.to_string()),
            _ => fields[option] = value.clone(),
        }
    }
    let target = serde_json::from_value(json!({ "webhook": fields })).unwrap();
    send(&target, &hostile().with_link(Some("https://blixard.example.org"))).await.unwrap();
    let request = requests.recv().await.unwrap();
    assert_eq!(request.headers["content-type"], "application/json");
    let body = serde_json::from_str(&request.body).unwrap();
    (request, body)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// Asserts that a field has the problem and the link. Bytes are an upper bound for any way to count characters.
fn assert_message(field: &Value, max_length: usize) {
    let field = text(field);
    assert!(field.len() <= max_length && field.contains("Bcc") && field.trim_end().ends_with(LINK), "{field}");
}

#[tokio::test]
async fn discord_gets_short_content_without_markup_or_mentions() {
    let (request, body) = request_of("discord").await;
    assert_eq!(request.line, "POST /");
    assert_message(&body["content"], 2000);
    assert!(text(&body["content"]).contains(r"\[a\]\(b\) \<\!here\> \@everyone"), "{body}");
    assert_eq!(body["allowed_mentions"], json!({ "parse": [] }));
}

#[tokio::test]
async fn gotify_gets_its_key_and_no_id() {
    let (request, body) = request_of("gotify").await;
    assert_eq!(request.line, "POST /message");
    assert!(request.headers["x-gotify-key"] == "s3cret" && !request.headers.contains_key("authorization"));
    // The size of MySQL's type TEXT.
    assert_message(&body["message"], 65_535);
    assert!(body["priority"].is_u64() && body["title"] == hostile().title() && body["id"].is_null(), "{body}");
}

#[tokio::test]
async fn matrix_gets_a_put_with_a_transaction_id() {
    let (request, body) = request_of("matrix").await;
    let path = "/_matrix/client/v3/rooms/!ROOM:example.org/send/m.room.message";
    assert_eq!(request.line, format!("PUT {path}/{}", hostile().id));
    assert_eq!(request.headers["authorization"], "Bearer s3cret");
    // JSON may double the text, and the homeserver adds its own fields.
    assert_message(&body["body"], 30_000);
    assert!(body["msgtype"] == "m.text" && body["m.mentions"] == json!({}) && body["format"].is_null(), "{body}");
}

#[tokio::test]
async fn slack_gets_the_text_only_in_a_plain_section() {
    let (request, mut body) = request_of("slack").await;
    assert_eq!(request.line, "POST /");
    assert!(body["blocks"].as_array().unwrap().iter().all(|block| block["type"] == "section"));
    let plain = body["blocks"][1]["text"].take();
    assert_eq!(plain["type"], "plain_text");
    assert_message(&plain["text"], 3000);
    assert!(body["text"] == hostile().title() && text(&body["blocks"][0]["text"]["text"]).ends_with(LINK), "{body}");
    assert!(!body.to_string().contains(['<', '@']), "{body}");
}

#[tokio::test]
async fn telegram_gets_a_chat_id_and_no_parse_mode() {
    let (request, body) = request_of("telegram").await;
    assert_eq!(request.line, "POST /");
    assert_message(&body["text"], 4096);
    assert!(body["chat_id"].is_string() && body["parse_mode"].is_null(), "{body}");
}
