//! Explains the starts and stops that wait for a snapshot, such as that of `snapshotBeforeUpdate`.

use blixard_proto::api as proto;
use blixard_proto::problem::{ProblemCode, Subject};
use blixard_proto::state::{InstanceState, JobState, VolumeOperation};

/// Names the snapshot in the reason and the problem of each such instance. `reply` must have its volume jobs.
pub fn explain_waits(reply: &mut proto::StatusReply) {
    let mut snapshots = reply.volume_jobs.clone();
    snapshots
        .retain(|job| job.operation() == Some(VolumeOperation::Snapshot) && job.state() == Some(JobState::Running));
    if snapshots.is_empty() {
        return;
    }

    let mut problems = std::mem::take(&mut reply.problem_details);
    for instance in &mut reply.instances {
        let is_changing = matches!(instance.state(), Some(InstanceState::Starting | InstanceState::Stopping));
        if !is_changing
            || !snapshots.iter().any(|job| job.instance() == Some(&instance.name) && job.host == instance.node)
        {
            continue;
        }

        "a snapshot is copying its volumes".clone_into(&mut instance.reason);
        let subject = Some(Subject::Instance(&instance.name).into());
        for problem in &mut problems {
            if problem.is(ProblemCode::InstanceDown) && problem.subject == subject {
                problem.message = format!("{} is {}: {}", instance.name, instance.state, instance.reason);
                "wait: `blixard volume jobs` shows the progress".clone_into(&mut problem.hint);
            }
        }
    }

    // The lines in `problems` repeat the messages and hints, so rebuild them.
    reply.problems.clear();
    reply.add_problems(problems);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_start_names_only_the_snapshot_of_its_own_volumes() {
        let mut reply = proto::StatusReply::default();
        for name in ["db-0", "web-0"] {
            let state = InstanceState::Starting.to_string();
            reply.instances.push(proto::Instance { name: name.into(), state, ..<_>::default() });
            let message = format!("{name} is starting");
            reply.add_problems([proto::Problem::new(
                ProblemCode::InstanceDown,
                Subject::Instance(name),
                message,
                String::new(),
            )]);
        }
        let spec = Some(proto::VolumeJobSpec::new(VolumeOperation::Snapshot, &"db-0"));
        reply.volume_jobs.push(proto::VolumeJob { spec, state: JobState::Running.to_string(), ..<_>::default() });
        explain_waits(&mut reply);
        assert_eq!(reply.problems.iter().map(|line| line.contains("snapshot")).collect::<Vec<_>>(), [true, false]);
    }
}
