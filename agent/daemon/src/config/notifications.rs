//! Settings for notifications.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::PathBuf;

use blixard_model::limits::{NOTIFICATION_HEADERS, NOTIFICATION_TARGETS, NOTIFICATION_WEB_URL};
use blixard_model::types::NodeName;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::absolute_if_any;

pub mod template;

use template::Template;

/// The name under which the heartbeat is listed beside the targets.
pub const HEARTBEAT: &str = "heartbeat";
/// In a header's value, stands for the content of the token file.
pub const TOKEN_PLACEHOLDER: &str = "{{token}}";

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct NotificationSettings {
    #[serde(deserialize_with = "targets")]
    pub targets: BTreeMap<String, NotificationTarget>,
    /// The URL that the leader requests regularly, so that another service notices when all hosts are down.
    pub heartbeat: Option<HttpEndpoint>,
    pub heartbeat_interval_seconds: NonZeroU32,
    /// How long a problem must last before it is reported, and be absent before it counts as resolved.
    pub delay_seconds: u32,
    /// Like `delay_seconds`, for a problem that a start, update or reboot also causes for a while.
    pub transition_seconds: u32,
    /// The address of the web UI that messages link to, without a final slash.
    #[serde(deserialize_with = "web_url")]
    pub web_url: Option<String>,
}

impl Default for NotificationSettings {
    fn default() -> Self {
        Self {
            targets: BTreeMap::new(),
            heartbeat: None,
            heartbeat_interval_seconds: const { NonZeroU32::new(60).unwrap() },
            delay_seconds: 30,
            transition_seconds: 600,
            web_url: None,
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NotificationTarget {
    Webhook(Webhook),
    Ntfy(HttpEndpoint),
    /// A program and its arguments.
    Command(Vec<String>),
}

impl NotificationTarget {
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Webhook(_) => "webhook",
            Self::Ntfy(_) => "ntfy",
            Self::Command(_) => "command",
        }
    }
}

/// An HTTP endpoint. Its files are read for each request, so a missing one cannot keep the agent from starting.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "EndpointFields")]
pub struct HttpEndpoint {
    pub url: UrlSource,
    /// A file with a bearer token.
    pub token_file: Option<PathBuf>,
}

#[derive(Debug, Clone)]
pub enum UrlSource {
    Given(String),
    File(PathBuf),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EndpointFields {
    url: Option<String>,
    #[serde(default, deserialize_with = "absolute_if_any")]
    url_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "absolute_if_any")]
    token_file: Option<PathBuf>,
}

impl TryFrom<EndpointFields> for HttpEndpoint {
    type Error = &'static str;

    fn try_from(EndpointFields { url, url_file, token_file }: EndpointFields) -> Result<Self, &'static str> {
        let url = match (url, url_file) {
            (Some(url), None) if is_url(&url) => UrlSource::Given(url),
            (Some(_), None) => return Err("url must start with http:// or https://, and contain no spaces"),
            (None, Some(file)) => UrlSource::File(file),
            (None, None) | (Some(_), Some(_)) => return Err("set exactly one of url and url_file"),
        };
        Ok(Self { url, token_file })
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "WebhookFields")]
pub struct Webhook {
    pub endpoint: HttpEndpoint,
    pub method: Method,
    pub headers: BTreeMap<String, String>,
    /// Replaces the default body.
    pub body: Option<Template>,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Method {
    #[default]
    Post,
    Put,
    Patch,
}

impl Method {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
        }
    }
}

/// Repeats [`EndpointFields`], because serde cannot reject unknown fields beside flattened ones.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct WebhookFields {
    url: Option<String>,
    #[serde(deserialize_with = "absolute_if_any")]
    url_file: Option<PathBuf>,
    #[serde(deserialize_with = "absolute_if_any")]
    token_file: Option<PathBuf>,
    method: Method,
    headers: BTreeMap<String, String>,
    body: Option<Template>,
}

impl TryFrom<WebhookFields> for Webhook {
    type Error = String;

    fn try_from(fields: WebhookFields) -> Result<Self, String> {
        let WebhookFields { url, url_file, token_file, method, headers, body } = fields;
        let endpoint = HttpEndpoint::try_from(EndpointFields { url, url_file, token_file })?;
        let bytes = headers.iter().map(|(name, value)| name.len() + value.len()).sum();
        NOTIFICATION_HEADERS.check("headers", bytes).map_err(|excess| excess.to_string())?;
        for (name, value) in &headers {
            check_header(name, value, &endpoint).map_err(|cause| format!("invalid header {name:?}: {cause}"))?;
        }
        Ok(Self { endpoint, method, headers, body })
    }
}

fn check_header(name: &str, value: &str, endpoint: &HttpEndpoint) -> Result<(), &'static str> {
    let name: http::HeaderName = name.parse().map_err(|_| "HTTP does not allow this name")?;
    if name == http::header::CONTENT_LENGTH || name == http::header::TRANSFER_ENCODING {
        Err("it is set automatically")
    } else if value.trim().is_empty() || value.contains(char::is_control) {
        Err("its value must be one line of text")
    } else if value.replace(TOKEN_PLACEHOLDER, "").contains("{{") {
        Err("the only placeholder in a header is {{token}}")
    } else if value.contains(TOKEN_PLACEHOLDER) && endpoint.token_file.is_none() {
        Err("{{token}} requires token_file")
    } else {
        Ok(())
    }
}

fn web_url<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    let url = String::deserialize(deserializer)?;
    NOTIFICATION_WEB_URL.check("notifications.web_url", url.len()).map_err(D::Error::custom)?;
    let url = url.trim_end_matches('/');
    // A sign-in link has its key in the fragment, and must not reach a chat.
    if !is_url(url) || url.contains(['#', '?', '@']) {
        return Err(D::Error::custom("web_url must start with https:// or http://, and contain no space, #, ? or @"));
    }
    Ok(Some(url.to_owned()))
}

pub fn is_url(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    rest.is_some_and(|rest| {
        !rest.is_empty() && !rest.contains(|letter: char| letter.is_whitespace() || letter.is_control())
    })
}

fn targets<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, NotificationTarget>, D::Error> {
    let targets = BTreeMap::<String, NotificationTarget>::deserialize(deserializer)?;
    NOTIFICATION_TARGETS.check("notifications.targets", targets.len()).map_err(D::Error::custom)?;
    for (name, target) in &targets {
        if name == HEARTBEAT || name.parse::<NodeName>().is_err() {
            return Err(D::Error::custom(format!(
                "invalid target name {name:?}: expected lower-case letters, digits and hyphens, other than {HEARTBEAT:?}"
            )));
        }
        if matches!(target, NotificationTarget::Command(command) if command.is_empty()) {
            return Err(D::Error::custom(format!("the command of the target {name} is empty")));
        }
    }
    Ok(targets)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_of(text: &str) -> String {
        toml::from_str::<NotificationSettings>(text).unwrap_err().message().to_owned()
    }

    #[test]
    fn a_mistake_in_a_webhook_is_named() {
        let long = "1".repeat(4097);
        for (setting, cause) in [
            ("method = 'GET'", "expected one of `POST`"),
            ("headers.'@file' = 'a'", "does not allow this name"),
            ("headers.Content-Length = '1'", "set automatically"),
            (r#"headers.A = "a\r\nB: b""#, "one line"),
            ("headers.A = '{{text}}'", "only placeholder"),
            ("headers.A = '{{token}}'", "requires token_file"),
            (&format!("headers.A = '{long}'"), "the limit is 4096"),
            ("body = '[{{text}}]'", "not JSON"),
            (r#"body = '{"a": ["{{txet}}"]}'"#, "unknown placeholder \"txet\""),
            (r#"body = '"{{text"'"#, "closing"),
            (r#"body = '"{{text:5}}"'"#, "expected 800 to 16000"),
            (&format!("body = '{long}'"), "the limit is 4096"),
        ] {
            let error = error_of(&format!("[targets.chat.webhook]\nurl = 'http://example.org'\n{setting}"));
            assert!(error.contains(cause), "{setting}: {error}");
        }
    }

    #[test]
    fn the_address_of_the_web_ui_is_short_and_has_no_secret() {
        for url in ["example.org", "https://", "https://example.org/#link=key", "https://a:b@example.org"] {
            assert!(error_of(&format!("web_url = '{url}'")).contains("web_url must"), "{url}");
        }
        assert!(error_of(&format!("web_url = 'https://{}'", "a".repeat(200))).contains("the limit is 200"));
        let settings: NotificationSettings = toml::from_str("web_url = 'https://example.org/'").unwrap();
        assert_eq!(settings.web_url.unwrap(), "https://example.org");
    }
}
