//! Who has deployed each manifest and each VM, when, and from which revision.

use blixard_core::state::{KnownRelease, OtherRelease, State};
use blixard_model::author::{Author, Release, Revision};
use blixard_model::manifest::{RESTORE_POINTS_SINCE, RestorePointPolicy, RestorePoints, VmSpec};
use blixard_model::types::{InstanceId, Timestamp, VmName};
use blixard_model::untrusted::escape;
use blixard_proto::api as proto;

/// Returns the release of a manifest, unless nothing is known about its author.
pub fn of_manifest(author: &Author, at: Timestamp) -> Option<proto::Release> {
    let vms = author.vms.iter().map(ToString::to_string).collect();
    (*author != Author::default())
        .then(|| proto::Release { vms, ..shown(&author.person, author.revision.as_ref(), at) })
}

/// Returns the releases of every VM that has a record.
pub fn of_all_vms(state: &State) -> Vec<proto::VmReleases> {
    let names = state.vms_with_releases();
    names.filter_map(|name| of_instances(state, name, state.instances_of(name).map(|(id, _)| id))).collect()
}

/// Returns the releases of an instance's VM, without its other instances.
pub fn of_instance(state: &State, id: &InstanceId) -> Option<proto::VmReleases> {
    of_instances(state, &id.vm, [id])
}

fn of_instances<'a>(
    state: &State,
    name: &VmName,
    instances: impl IntoIterator<Item = &'a InstanceId>,
) -> Option<proto::VmReleases> {
    let record = state.release_record(name)?;
    let spec = state.vm(name)?.spec;

    let mut running = Vec::new();
    for id in instances {
        let release = match state.other_release(id, &spec, &record) {
            Some(OtherRelease::Recorded(release)) => Some(of_vm(&release)),
            Some(OtherRelease::Unknown) => None,
            None => continue,
        };
        running.push(proto::RunningRelease { instance: id.to_string(), release });
    }
    Some(proto::VmReleases { vm: name.to_string(), declared: Some(of_vm(record.declared())), running })
}

/// Returns a release with its declaration.
pub fn known(KnownRelease { spec, origin }: &KnownRelease) -> proto::KnownRelease {
    let spec = spec.as_ref().map_or_default(|spec| serde_json::to_string(spec).expect("a declaration is serialisable"));
    proto::KnownRelease { origin: origin.as_ref().map(of_vm), spec }
}

/// Says which restore points the instances of a VM get, or why they get none.
pub fn restore_points(state: &State, spec: &VmSpec) -> String {
    let policy = spec.restore_point_policy();
    match (policy, policy.kept()) {
        (RestorePointPolicy::NoVolumes, _) => String::new(),
        (RestorePointPolicy::NotQemu, _) => {
            "has no restore points, because each would pause a guest that is not QEMU's; restorePoints enables them"
                .to_owned()
        }
        (_, None) => "has no restore points, because restorePoints disables them".to_owned(),
        _ if state.level() < Some(RESTORE_POINTS_SINCE) => {
            "gets restore points once the cluster's upgrade is complete".to_owned()
        }
        (_, Some(RestorePoints { hourly, daily })) => {
            format!(
                "is set to keep {hourly} hourly and {daily} daily restore points, and one from before each recent update"
            )
        }
    }
}

pub fn of_vm(release: &Release) -> proto::Release {
    shown(&release.person, release.revision.as_ref(), release.at)
}

fn shown(person: &str, revision: Option<&Revision>, at: Timestamp) -> proto::Release {
    proto::Release {
        revision: revision.map_or_default(|revision| escape(&revision.id)),
        short_revision: revision.map_or_default(ToString::to_string),
        dirty: revision.is_some_and(|revision| revision.is_dirty),
        person: escape(person),
        at: at.0,
        vms: Vec::new(),
    }
}
