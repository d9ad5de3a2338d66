//! Settings for notifications.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::PathBuf;

use blixard_core::limits::NOTIFICATION_TARGETS;
use blixard_core::types::NodeName;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use super::absolute_if_any;

/// The name under which the heartbeat is listed beside the targets.
pub const HEARTBEAT: &str = "heartbeat";

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Notifications {
    #[serde(deserialize_with = "targets")]
    pub targets: BTreeMap<String, Target>,
    /// The URL that the leader requests regularly, so that another service notices when all hosts are down.
    pub heartbeat: Option<Endpoint>,
    pub heartbeat_interval_seconds: NonZeroU32,
    /// How long a problem must last before it is reported, and be absent before it counts as resolved.
    pub delay_seconds: u32,
    /// Like `delay_seconds`, for a problem that a start, update or reboot also causes for a while.
    pub transition_seconds: u32,
}

impl Default for Notifications {
    fn default() -> Self {
        Self {
            targets: BTreeMap::new(),
            heartbeat: None,
            heartbeat_interval_seconds: const { NonZeroU32::new(60).unwrap() },
            delay_seconds: 30,
            transition_seconds: 600,
        }
    }
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Target {
    Webhook(Endpoint),
    Ntfy(Endpoint),
    /// A program and its arguments.
    Command(Vec<String>),
}

impl Target {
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
pub struct Endpoint {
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

impl TryFrom<EndpointFields> for Endpoint {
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

pub fn is_url(text: &str) -> bool {
    let rest = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    rest.is_some_and(|rest| {
        !rest.is_empty() && !rest.contains(|letter: char| letter.is_whitespace() || letter.is_control())
    })
}

fn targets<'de, D: Deserializer<'de>>(deserializer: D) -> Result<BTreeMap<String, Target>, D::Error> {
    let targets = BTreeMap::<String, Target>::deserialize(deserializer)?;
    NOTIFICATION_TARGETS.check("notifications.targets", targets.len()).map_err(D::Error::custom)?;
    for (name, target) in &targets {
        if name == HEARTBEAT || name.parse::<NodeName>().is_err() {
            return Err(D::Error::custom(format!(
                "invalid target name {name:?}: expected lower-case letters, digits and hyphens, other than {HEARTBEAT:?}"
            )));
        }
        if matches!(target, Target::Command(command) if command.is_empty()) {
            return Err(D::Error::custom(format!("the command of the target {name} is empty")));
        }
    }
    Ok(targets)
}
