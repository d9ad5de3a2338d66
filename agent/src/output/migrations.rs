//! Live migrations, as text and as JSON.

use blixard_proto::api as proto;
use serde_json::{Value, json};

/// Returns the line of an instance that is migrating.
pub fn line(instance: &proto::Instance) -> Option<String> {
    let proto::Migration { host, phase, progress } = instance.migration.as_ref()?;
    let progress = progress.map(|progress| {
        let sent = progress.sent_bytes >> 20;
        let remaining = progress.remaining_bytes >> 20;
        let throttle = match progress.throttle_percent {
            0 => String::new(),
            percent => format!(", CPUs throttled by {percent} %"),
        };
        format!(", {sent} MiB sent, {remaining} MiB left in this pass{throttle}")
    });
    Some(format!("{} to {host}: {phase}{}", instance.name, progress.unwrap_or_default()))
}

/// Returns how the last migration has ended.
pub fn outcome(last: &proto::LastMigration) -> String {
    if !last.error.is_empty() {
        return format!("failed: {}", last.error.replace('\n', "; "));
    }
    let pause = last.pause_ms.map_or_default(|pause_ms| format!(", and paused the guest for {pause_ms} ms"));
    format!("took {}.{} s{pause}", last.total_ms / 1000, last.total_ms % 1000 / 100)
}

pub fn json(migration: &proto::Migration) -> Value {
    let progress = migration.progress;
    json!({
        "host": migration.host,
        "phase": migration.phase,
        "remainingBytes": progress.map(|progress| progress.remaining_bytes),
        "totalBytes": progress.map(|progress| progress.total_bytes),
        "sentBytes": progress.map(|progress| progress.sent_bytes),
        "throttlePercent": progress.map(|progress| progress.throttle_percent),
    })
}

pub fn last_json(last: &proto::LastMigration) -> Value {
    let error = Some(&last.error).filter(|error| !error.is_empty());
    json!({ "error": error, "pauseMs": last.pause_ms, "totalMs": error.is_none().then_some(last.total_ms) })
}
