//! Reports that a disk error has stopped this host's agent. No other host knows the cause, and there may be no other.
//!
//! The ledger is on that disk, so the message bypasses it. The agent restarts until the disk works, and the run directory
//! records which targets have the message.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use blixard_host::run_dir;
use blixard_model::types::BootTime;
use blixard_proto::api::{Problem, ProblemSubject};
use blixard_proto::problem::Severity;
use blixard_sys::{ErrorText, boot_time};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use super::message::{AlertStatus, MessageItem, NotificationMessage};
use super::{Notifier, delivery};
use crate::config::Config;

const REPEAT_INTERVAL: Duration = Duration::from_hours(6);
/// A failure of an agent that has run for this long is a new incident.
pub const RECOVERY_TIME: Duration = Duration::from_secs(300);

fn record_path(config: &Config) -> PathBuf {
    config.node.run_dir.join("agent-failure.json")
}

/// Makes one attempt for each target that has not received this message recently.
pub async fn report(config: &Config, reason: &str) {
    let notifier = Notifier::new(config);
    let host = config.name();
    let ErrorText { message, hint } = ErrorText::parse(reason);
    let problem = Problem {
        code: "agent-failed".to_owned(),
        severity: Severity::Error.as_str().to_owned(),
        subject: Some(ProblemSubject { kind: "host".to_owned(), name: host.to_string() }),
        message: format!("the agent of {host} has stopped: {message}"),
        hint: hint.unwrap_or_else(|| format!("see `journalctl -u blixard` on {host}")),
        ..Problem::default()
    };
    let origin = notifier.origin(notifier.cluster.read(|ledger| ledger.cluster.clone()).await);
    let message = NotificationMessage::new(AlertStatus::Event, &origin, 0, MessageItem::of(&problem));
    let message = &message.with_link(notifier.settings.web_url.as_deref());

    let path = record_path(config);
    let now = boot_time::now();
    let mut sent: BTreeMap<String, BootTime> = run_dir::read(&path).ok().flatten().unwrap_or_default();
    sent.retain(|_, at| at.until(now) < REPEAT_INTERVAL);
    let mut attempts = FuturesUnordered::new();
    for (name, target) in notifier.settings.targets.iter().filter(|(name, _)| !sent.contains_key(*name)) {
        attempts.push(async move { (name, delivery::send(target, message).await) });
    }
    while let Some((name, result)) = attempts.next().await {
        if let Err(error) = result {
            tracing::warn!(target_name = name, %error, "cannot report the agent's failure");
        } else {
            sent.insert(name.clone(), now);
            // Without the record, the message is only repeated.
            _ = run_dir::write(&path, &sent);
        }
    }
}

/// Ends the incident, so that the next failure is reported at once.
pub fn forget(config: &Config) {
    _ = run_dir::remove(&record_path(config));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_incident_is_reported_once_without_the_data_directory() {
        let directory = tempfile::tempdir().unwrap();
        let dir = directory.path().display();
        let config: Config = toml::from_str(&format!(
            "node = {{ name = 'alpha', data_dir = '/dev/null/data', run_dir = '{dir}' }}\n\
             cluster.servers = ['alpha@127.0.0.1:7420']\n\
             notifications.targets.file.command = ['sh', '-c', 'cat >> {dir}/sent']"
        ))
        .unwrap();
        for incidents in 1..=2 {
            for _restart in 0..2 {
                report(&config, "no space left").await;
            }
            let sent = std::fs::read_to_string(directory.path().join("sent")).unwrap();
            assert_eq!(sent.matches("the agent of alpha has stopped: no space left").count(), incidents, "{sent}");
            forget(&config);
        }
    }
}
