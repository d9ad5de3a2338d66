//! One attempt to deliver a message. HTTP requests are made by curl, which knows the system's CAs and proxies.
//!
//! URLs and tokens reach curl on its standard input, so they appear in neither a process list nor an error.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output};
use std::time::Duration;

use blixard_model::limits::NOTIFICATION_SECRET;
use blixard_model::untrusted::abbreviate;
use blixard_sys::input;
use blixard_sys::program::{self, Keep};

use super::message::{AlertStatus, NotificationMessage};
use crate::config::notifications::template::Markup;
use crate::config::notifications::{
    HttpEndpoint, Method, NotificationTarget, TOKEN_PLACEHOLDER, UrlSource, Webhook, is_url,
};

mod excerpt;

/// Timeout for one attempt. It is below that of a request to another host, which `blixard notify test` makes.
const TIMEOUT: Duration = Duration::from_secs(20);
/// ntfy turns a longer body into an attachment.
const MAX_NTFY_BYTES: usize = 4000;
/// How much of a program's output is kept, and how much of that an error quotes. A secret that starts in the quoted
/// part must be kept whole, to be recognised.
const MAX_OUTPUT_BYTES: usize = 16 << 10;
const MAX_ERROR_BYTES: usize = 300;
/// The exit status with which a mail program refuses its input; see sysexits(3).
const EX_DATAERR: i32 = 65;

/// Why an attempt has failed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DeliveryFailure {
    /// The cause may be this message. Receivers also respond like this to a wrong token, URL or template.
    #[error("{0}")]
    Refused(String),
    /// Any other message would have failed too.
    #[error("{0}")]
    Target(String),
}

impl From<String> for DeliveryFailure {
    fn from(cause: String) -> Self {
        Self::Target(cause)
    }
}

/// Delivers `message`.
pub async fn send(target: &NotificationTarget, message: &NotificationMessage) -> Result<(), DeliveryFailure> {
    match target {
        NotificationTarget::Webhook(webhook) => send_to_webhook(webhook, message).await,
        NotificationTarget::Ntfy(endpoint) => send_to_ntfy(endpoint, message).await,
        NotificationTarget::Command(words) => send_to_command(words, message).await,
    }
}

/// Sends `message` as JSON, in the form of the webhook's template if it has one.
async fn send_to_webhook(webhook: &Webhook, message: &NotificationMessage) -> Result<(), DeliveryFailure> {
    let mut request = Request::to(&webhook.endpoint).await?;
    request.url = request.url.replace("{{id}}", &message.id);
    request.set_header("Content-Type", "application/json");
    request.set_header("Idempotency-Key", &message.id);
    request.set_declared_headers(&webhook.headers);

    let body = webhook.body.as_ref().map_or_else(|| message.json(), |template| message.render(template));
    request.upload = Some((webhook.method, body.to_string()));
    request.perform().await
}

/// Sends `message` as plain text, with its title and priority in the headers that ntfy reads.
async fn send_to_ntfy(endpoint: &HttpEndpoint, message: &NotificationMessage) -> Result<(), DeliveryFailure> {
    let (priority, tag) = match message.status {
        AlertStatus::Firing if message.main.severity == "error" => ("high", "rotating_light"),
        AlertStatus::Firing | AlertStatus::Event => ("default", "warning"),
        AlertStatus::Resolved | AlertStatus::Test => ("default", "white_check_mark"),
    };

    let mut request = Request::to(endpoint).await?;
    request.set_header("Content-Type", "text/plain; charset=utf-8");
    request.set_header("Title", &message.title());
    request.set_header("Priority", priority);
    request.set_header("Tags", tag);
    request.set_header("Idempotency-Key", &message.id);
    if let Some(link) = &message.link {
        request.set_header("Click", link);
    }

    request.upload = Some((Method::Post, message.text_within(Markup::Plain, MAX_NTFY_BYTES)));
    request.perform().await
}

/// Runs a command with `message` in its environment, and as an email on its standard input.
async fn send_to_command(words: &[String], message: &NotificationMessage) -> Result<(), DeliveryFailure> {
    let (program, arguments) = words.split_first().expect("the configuration has no empty command");
    let mut command = Command::new(program);
    command.args(arguments).envs([
        ("BLIXARD_ID", message.id.as_str()),
        ("BLIXARD_STATUS", message.status.as_str()),
        ("BLIXARD_CODE", &message.main.key.code),
        ("BLIXARD_TITLE", &message.title()),
        ("BLIXARD_JSON", &message.json().to_string()),
    ]);

    let Output { status, stderr, .. } = run(command, "the command", &message.email()).await?;
    let errors = String::from_utf8_lossy(&stderr);
    match status.code() {
        Some(0) => Ok(()),
        Some(EX_DATAERR) => Err(DeliveryFailure::Refused(describe_exit("the command", status, &errors))),
        _ => Err(DeliveryFailure::Target(describe_exit("the command", status, &errors))),
    }
}

/// Requests the heartbeat URL.
pub async fn ping(endpoint: &HttpEndpoint) -> Result<(), DeliveryFailure> {
    Request::to(endpoint).await?.perform().await
}

/// Returns why the files of an endpoint are unusable, if they are.
pub async fn check_files(endpoint: &HttpEndpoint) -> Result<(), String> {
    Request::to(endpoint).await.map(drop)
}

#[derive(Default)]
struct Request {
    url: String,
    token: String,
    /// The lines of the headers, by their names in lower case.
    headers: BTreeMap<String, String>,
    /// The method and the body, unless the request is a GET.
    upload: Option<(Method, String)>,
    /// What an error must not quote from the response.
    secrets: Vec<String>,
}

impl Request {
    /// Returns a request with the URL and the token of an endpoint.
    async fn to(endpoint: &HttpEndpoint) -> Result<Self, String> {
        let url = match &endpoint.url {
            UrlSource::Given(url) => url.clone(),
            UrlSource::File(path) => Some(read_secret(path).await?)
                .filter(|url| is_url(url))
                .ok_or_else(|| format!("{} must contain a URL that starts with https:// or http://", path.display()))?,
        };
        let mut request = Self { secrets: excerpt::secrets_of_url(&url), url, ..Self::default() };
        if let Some(path) = &endpoint.token_file {
            request.token = read_secret(path).await?;
            request.secrets.push(request.token.clone());
            request.set_header("Authorization", &format!("Bearer {}", request.token));
        }
        Ok(request)
    }

    fn set_header(&mut self, name: &str, value: &str) {
        self.headers.insert(name.to_ascii_lowercase(), format!("{name}: {value}"));
    }

    /// Adds a webhook's own headers. If one of them has the token, that is not also sent as a bearer token.
    fn set_declared_headers(&mut self, declared: &BTreeMap<String, String>) {
        if declared.values().any(|value| value.contains(TOKEN_PLACEHOLDER)) {
            self.headers.remove("authorization");
        }
        for (name, value) in declared {
            let value = value.replace(TOKEN_PLACEHOLDER, &self.token);
            self.set_header(name, &value);
            self.secrets.push(value);
        }
    }

    async fn perform(self) -> Result<(), DeliveryFailure> {
        let mut options = vec![("url", self.url)];
        options.extend(self.headers.into_values().map(|line| ("header", line)));
        if let Some((method, body)) = self.upload {
            // Unlike the other options for data, this one does not take a leading @ for the name of a file.
            options.extend([("data-raw", body), ("request", method.as_str().to_owned())]);
        }
        let lines: Vec<_> = options.iter().map(|(name, value)| format!("{name} = \"{}\"\n", quote(value))).collect();

        let mut curl = Command::new("curl");
        curl.args(["--disable", "--silent", "--show-error", "--globoff", "--proto", "=http,https"]);
        // After a long response, the status would be in the discarded part of the standard output.
        curl.args(["--user-agent", "blixard", "--write-out", "%{stderr}\n%{http_code}", "--config", "-"]);
        let output = run(curl, "curl", &lines.concat()).await?;

        let stderr = String::from_utf8_lossy(&output.stderr);
        let (errors, status) = stderr.rsplit_once('\n').unwrap_or_default();
        if !output.status.success() {
            return Err(DeliveryFailure::Target(describe_exit("curl", output.status, errors)));
        }

        let response = String::from_utf8_lossy(&output.stdout);
        let cause = with_detail(format!("HTTP status {status}"), &excerpt::excerpt(&response, &self.secrets));
        match status.parse::<u16>() {
            Ok(200..300) => Ok(()),
            Ok(300..400) => Err(DeliveryFailure::Target(format!("HTTP status {status}; redirects are not followed"))),
            // A web application firewall responds with 403 or 406 to text that resembles an attack.
            Ok(400 | 403 | 406 | 413 | 422) => Err(DeliveryFailure::Refused(cause)),
            _ => Err(DeliveryFailure::Target(cause)),
        }
    }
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
    let line = text.trim();
    if line.is_empty() || line.contains(char::is_control) {
        return Err(format!("{} must contain exactly one line", path.display()));
    }
    Ok(line.to_owned())
}

/// Escapes a value for a pair of double quotes in curl's configuration.
fn quote(value: &str) -> String {
    value.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n").replace('\r', "\\r")
}

async fn run(command: Command, name: &str, input: &str) -> Result<Output, String> {
    program::run(command, input, Keep::First(MAX_OUTPUT_BYTES), TIMEOUT).await.map_err(|error| match error.kind() {
        std::io::ErrorKind::TimedOut => format!("{name} timed out after {} s", TIMEOUT.as_secs()),
        _ => format!("cannot start {name}: {error}"),
    })
}

fn describe_exit(name: &str, status: ExitStatus, errors: &str) -> String {
    with_detail(format!("{name} failed with {status}"), &abbreviate(errors.trim(), MAX_ERROR_BYTES))
}

fn with_detail(cause: String, detail: &str) -> String {
    if detail.is_empty() { cause } else { format!("{cause}: {detail}") }
}

#[cfg(test)]
mod recipe_tests;
#[cfg(test)]
pub mod tests;
