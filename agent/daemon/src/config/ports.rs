//! Settings for the web UI, metrics and traces.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::str::FromStr;

use blixard_model::types::Address;
use serde::Deserialize;
use toml::Spanned;

use super::validation::Fault;
use super::{Config, absolute_if_any};

/// The user port, which serves the web UI and the API.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Web {
    pub listen: Spanned<SocketAddr>,
    /// The PEM certificate chain and key presented to browsers. Defaults to this host's node certificate.
    #[serde(default, deserialize_with = "absolute_if_any")]
    pub certificate_file: Option<PathBuf>,
    #[serde(default, deserialize_with = "absolute_if_any")]
    pub key_file: Option<PathBuf>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Metrics {
    pub listen: Spanned<SocketAddr>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Traces {
    pub endpoint: Collector,
}

/// The URL of a trace collector: `http://HOST:PORT`.
#[derive(Debug, Clone, Deserialize)]
#[serde(try_from = "String")]
pub struct Collector(String);

impl Collector {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl TryFrom<String> for Collector {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        match text.strip_prefix("http://").map(|rest| Address::from_str(rest.trim_end_matches('/'))) {
            Some(Ok(_)) => Ok(Self(text)),
            _ => Err(format!(
                "invalid collector endpoint {text:?}: expected OTLP over gRPC without TLS, such as \
                 \"http://127.0.0.1:4317\""
            )),
        }
    }
}

impl Config {
    pub(super) fn validate_ports(&self) -> Result<(), Fault> {
        if let Some(web) = self.web.as_ref().filter(|web| web.certificate_file.is_some() != web.key_file.is_some()) {
            return Err(Fault::new(
                web.listen.span().start,
                "web",
                "set both certificate_file and key_file, or neither".to_owned(),
            ));
        }
        let web = self.web.as_ref().map(|web| ("web.listen", &web.listen));
        let metrics = self.metrics.as_ref().map(|metrics| ("metrics.listen", &metrics.listen));
        let mut taken = vec![("node.listen", self.node.listen.port())];
        for (key, listen) in web.into_iter().chain(metrics) {
            let port = listen.get_ref().port();
            if let Some((other, _)) = taken.iter().find(|(_, other)| *other == port) {
                return Err(Fault::new(
                    listen.span().start,
                    key,
                    format!("{other} already uses port {port}; hint: choose another port"),
                ));
            }
            taken.push((key, port));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    #[test]
    fn invalid_settings_are_rejected_with_their_key() {
        let parse = |more: &str| {
            let text =
                format!("[node]\nname = 'a'\n[cluster]\nservers = ['a@10.0.0.1:7420']\nsecret_file = '/s'\n{more}");
            Config::parse(Path::new("c"), &text).map_err(|error| error.to_string())
        };
        parse("[web]\nlisten = '[::]:7421'\n[metrics]\nlisten = '[::]:7422'\n[traces]\nendpoint = 'http://otel:4317/'")
            .unwrap();
        for (more, expected) in [
            ("[web]\nlisten = '0.0.0.0:7420'", "line 7, web.listen: node.listen already uses port 7420"),
            ("[web]\nlisten = '[::]:1'\n[metrics]\nlisten = '[::]:1'", "metrics.listen: web.listen already uses"),
            ("[web]\nlisten = '[::]:1'\nkey_file = '/k'", "set both"),
            ("[traces]\nendpoint = 'https://otel:4317'", "without TLS"),
            ("[traces]\nendpoint = 'http://otel:4318/v1/traces'", "OTLP over gRPC"),
        ] {
            assert!(parse(more).is_err_and(|error| error.contains(expected)), "{more}: {:?}", parse(more).err());
        }
    }
}
