//! The text and the JSON of releases: who has deployed what, and when.

use blixard_proto::api as proto;
use serde_json::{Value, json};

use super::table::{Cell, Colour, render};
use super::text::Style;
use crate::commands::events::format_time;

/// Describes a release, such as `revision 3849b1c52e, by ann, at 2027-01-08 22:16:28Z`.
pub fn describe(release: Option<&proto::Release>) -> String {
    let Some(proto::Release { short_revision, person, at, .. }) = release else { return "not recorded".to_owned() };
    let revision = if short_revision.is_empty() { "unknown" } else { short_revision };
    let person = if person.is_empty() { String::new() } else { format!(", by {person}") };
    format!("revision {revision}{person}, at {}", format_time(*at))
}

/// Returns the cells of the revision and the person.
pub fn cells(release: Option<&proto::Release>) -> [Cell; 2] {
    let (revision, person) =
        release.map_or_default(|release| (release.short_revision.as_str(), release.person.as_str()));
    [revision, person].map(|text| if text.is_empty() { "-" } else { text }.into())
}

/// Renders a row for each VM's declared release, and one for each instance that runs another.
pub fn table(vms: &[proto::VmReleases], style: Style) -> String {
    let mut rows = Vec::new();
    for proto::VmReleases { vm, declared, running } in vms {
        rows.push(row(vm, "declared".into(), declared.as_ref(), style));
        for proto::RunningRelease { instance, release } in running {
            rows.push(row(instance, Cell::new("running", Colour::Waiting), release.as_ref(), style));
        }
    }
    render(&["VM", "RELEASE", "AGE", "REVISION", "BY"], &rows, style.coloured)
}

fn row(name: &str, state: Cell, release: Option<&proto::Release>, style: Style) -> Vec<Cell> {
    let age = style.since(release.map_or(0, |release| release.at));
    [name.into(), state, age.into()].into_iter().chain(cells(release)).collect()
}

/// Returns the JSON of a VM's release, which is null if it is not recorded.
pub fn json(release: Option<&proto::Release>) -> Value {
    let Some(proto::Release { revision, dirty, person, at, .. }) = release else { return Value::Null };
    let [revision, person] = [revision, person].map(|text| Some(text).filter(|text| !text.is_empty()));
    json!({ "revision": revision, "dirty": dirty, "person": person, "at": at })
}

/// Like [`json`], with the VMs to which the revision of a manifest is limited.
pub fn manifest_json(release: Option<&proto::Release>) -> Value {
    let mut value = json(release);
    if let Some(release) = release {
        value["vms"] = json!(release.vms);
    }
    value
}

pub fn vm_json(proto::VmReleases { vm, declared, running }: &proto::VmReleases) -> Value {
    let running = running.iter().map(|one| json!({ "instance": one.instance, "release": json(one.release.as_ref()) }));
    json!({ "vm": vm, "declared": json(declared.as_ref()), "running": running.collect::<Vec<_>>() })
}
