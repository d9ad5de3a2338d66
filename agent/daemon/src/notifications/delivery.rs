//! One attempt to deliver a message. HTTP requests are made by curl, which knows the system's CAs and proxies.
//!
//! URLs and tokens reach curl on its standard input, so they appear in neither a process list nor an error.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use blixard_core::limits::NOTIFICATION_SECRET;
use blixard_core::untrusted::abbreviate;
use blixard_sys::input;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use super::message::{Message, Status};
use crate::config::notifications::{Endpoint, Target, UrlSource, is_url};

/// Timeout for one attempt. It is below that of a request to another host, which `blixard notify test` makes.
const TIMEOUT: Duration = Duration::from_secs(20);
/// ntfy turns a longer body into an attachment.
const MAX_NTFY_BYTES: usize = 4000;
/// How much of a program's output is kept, and how much of that an error quotes.
const MAX_OUTPUT_BYTES: u64 = 4096;
const MAX_ERROR_BYTES: usize = 300;

/// Delivers `message`, or returns why that has failed.
pub async fn send(target: &Target, message: &Message) -> Result<(), String> {
    match target {
        Target::Webhook(endpoint) => {
            let headers = ["Content-Type: application/json".to_owned(), format!("Idempotency-Key: {}", message.id)];
            request(endpoint, &headers, Some(&message.json().to_string())).await
        }
        Target::Ntfy(endpoint) => {
            let (priority, tag) = match message.status {
                Status::Firing if message.main.severity == "error" => ("high", "rotating_light"),
                Status::Firing | Status::Event => ("default", "warning"),
                Status::Resolved | Status::Test => ("default", "white_check_mark"),
            };
            let headers = [
                "Content-Type: text/plain; charset=utf-8".to_owned(),
                format!("Title: {}", message.title()),
                format!("Priority: {priority}"),
                format!("Tags: {tag}"),
                format!("Idempotency-Key: {}", message.id),
            ];
            let text = message.text();
            let end = (0..=text.len().min(MAX_NTFY_BYTES)).rfind(|end| text.is_char_boundary(*end)).unwrap_or_default();
            request(endpoint, &headers, Some(&text[..end])).await
        }
        Target::Command(words) => {
            let (program, arguments) = words.split_first().ok_or("the command is empty")?;
            let mut command = Command::new(program);
            command.args(arguments).envs([
                ("BLIXARD_ID", message.id.as_str()),
                ("BLIXARD_STATUS", message.status.as_str()),
                ("BLIXARD_CODE", &message.main.key.code),
                ("BLIXARD_TITLE", &message.title()),
                ("BLIXARD_JSON", &message.json().to_string()),
            ]);
            run(command, "the command", &message.email()).await.map(drop)
        }
    }
}

/// Requests the heartbeat URL.
pub async fn ping(endpoint: &Endpoint) -> Result<(), String> {
    request(endpoint, &[], None).await
}

/// Returns why the files of an endpoint are unusable, if they are.
pub async fn check_files(endpoint: &Endpoint) -> Result<(), String> {
    options_of(endpoint).await.map(drop)
}

/// Returns curl's options for the URL and the token.
async fn options_of(endpoint: &Endpoint) -> Result<Vec<(&'static str, String)>, String> {
    let url = match &endpoint.url {
        UrlSource::Given(url) => url.clone(),
        UrlSource::File(path) => Some(read_secret(path).await?)
            .filter(|url| is_url(url))
            .ok_or_else(|| format!("{} must contain a URL that starts with https:// or http://", path.display()))?,
    };
    let mut options = vec![("url", url)];
    if let Some(path) = &endpoint.token_file {
        options.push(("header", format!("Authorization: Bearer {}", read_secret(path).await?)));
    }
    Ok(options)
}

/// Returns the only line of a file.
async fn read_secret(path: &Path) -> Result<String, String> {
    let file = PathBuf::from(path);
    // Opening a pipe would block.
    let read = move || match std::fs::metadata(&file)? {
        about if about.is_file() => input::read_text(file, NOTIFICATION_SECRET),
        _ => Err(std::io::Error::other("it is not a regular file")),
    };
    let text = tokio::task::spawn_blocking(read).await.map_err(|error| error.to_string())?;
    let text = text.map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    let line = text.trim_start_matches('\u{feff}').trim();
    if line.is_empty() || line.contains(char::is_control) {
        return Err(format!("{} must contain exactly one line", path.display()));
    }
    Ok(line.to_owned())
}

async fn request(endpoint: &Endpoint, headers: &[String], body: Option<&str>) -> Result<(), String> {
    let mut options = options_of(endpoint).await?;
    options.extend(headers.iter().map(|header| ("header", header.clone())));
    // Unlike the other options for data, this one does not take a leading @ for the name of a file.
    options.extend(body.map(|body| ("data-raw", body.to_owned())));
    let lines: Vec<_> = options.iter().map(|(name, value)| format!("{name} = \"{}\"\n", quote(value))).collect();
    let mut curl = Command::new("curl");
    curl.args(["--disable", "--silent", "--show-error", "--globoff", "--proto", "=http,https"]);
    curl.args(["--user-agent", "blixard", "--output", "/dev/null", "--write-out", "%{http_code}", "--config", "-"]);
    match run(curl, "curl", &lines.concat()).await? {
        status if status.starts_with('2') => Ok(()),
        status if status.starts_with('3') => Err(format!("HTTP status {status}; redirects are not followed")),
        status => Err(format!("HTTP status {status}")),
    }
}

/// Escapes a value for a pair of double quotes in curl's configuration.
fn quote(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('\r', "\\r")
}

/// Runs a program with `input`, and returns the start of its output. It is killed at the timeout.
async fn run(mut command: Command, name: &str, input: &str) -> Result<String, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut child =
        command.env_remove("NOTIFY_SOCKET").spawn().map_err(|error| format!("cannot start {name}: {error}"))?;
    let mut stdin = child.stdin.take().expect("the input is a pipe");
    let stdout = child.stdout.take().expect("the output is a pipe");
    let stderr = child.stderr.take().expect("the error output is a pipe");
    let mut output = Vec::new();
    let mut errors = Vec::new();
    // A program may leave its input unread.
    let write = async move { drop(stdin.write_all(input.as_bytes()).await) };
    let exchange =
        async { tokio::join!(write, read_start(stdout, &mut output), read_start(stderr, &mut errors), child.wait()) };
    let _ = tokio::time::timeout(TIMEOUT, exchange).await;
    // A mail program may leave a child behind that keeps the pipes open. Its own exit status still counts.
    let status = child.try_wait().map_err(|error| format!("cannot wait for {name}: {error}"))?;
    let status = status.ok_or_else(|| format!("{name} timed out after {} s", TIMEOUT.as_secs()))?;
    if status.success() {
        return Ok(String::from_utf8_lossy(&output).into_owned());
    }
    let errors = abbreviate(String::from_utf8_lossy(&errors).trim(), MAX_ERROR_BYTES);
    Err(format!("{name} failed with {status}{}{errors}", if errors.is_empty() { "" } else { ": " }))
}

/// Keeps the start of a stream, and discards the rest.
async fn read_start(mut stream: impl AsyncRead + Unpin, start: &mut Vec<u8>) {
    let mut limited = (&mut stream).take(MAX_OUTPUT_BYTES);
    while limited.read_buf(start).await.is_ok_and(|length| length > 0) {}
    let _ = tokio::io::copy(&mut stream, &mut tokio::io::sink()).await;
}

#[cfg(test)]
mod tests;
