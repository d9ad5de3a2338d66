//! This host's set-aside copies, and the problems of those about which an operator has to decide.

use std::collections::BTreeMap;

use blixard_host::volumes::set_aside::{SetAside, instance_of};
use blixard_proto::api::{Problem, SetAsideCopy};
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::copy_date;

use crate::api::handlers::host_reports::MAX_ENTRIES;

pub fn copies(directories: &BTreeMap<String, SetAside>) -> Vec<SetAsideCopy> {
    let copies = directories.iter().map(|(directory, found)| SetAsideCopy {
        directory: directory.clone(),
        at: found.at.0,
        reason: found.reason.as_str().to_owned(),
        unclean: found.is_unclean,
    });
    copies.take(MAX_ENTRIES).collect()
}

pub fn problems(host: &str, directories: &BTreeMap<String, SetAside>) -> Vec<Problem> {
    let problems = directories.iter().filter_map(|(directory, found)| {
        let cause = found.reason.conflict()?;
        let instance = instance_of(directory)?.to_string();
        let date = copy_date(found.at.0);
        Some(Problem::new(
            ProblemCode::VolumeConflict,
            Subject::Instance(&instance),
            format!(
                "the volumes of {instance} have two versions, because {cause}; the VM uses the primary's, and {host} \
                 keeps the version of {date} in {directory}"
            ),
            format!(
                "check the VM's data. To use the other version, run `blixard vm move {instance} --to {host}` and \
                 `blixard volume restore-copy {directory} --on {host} --restart`; to discard it, run `blixard volume \
                 delete-copy {directory} --on {host}`"
            ),
        ))
    });
    problems.collect()
}
