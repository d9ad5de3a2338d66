//! Reports the images that are gone from this host. A running guest does not notice that, until it is restarted.

use blixard_host::shell::word;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use super::context::Context;

pub fn problems(Context { host, volumes, unreplicated, .. }: &Context) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (id, since) in unreplicated {
        let name = id.to_string();
        // An earlier note is about volumes that have been abandoned.
        let Some(note) = volumes.read_note(&name).filter(|note| note.since >= *since) else { continue };
        let directory = volumes.path(&name);
        let paths: Vec<_> = note.missing_images(&directory).iter().map(|image| word(directory.join(image))).collect();
        if paths.is_empty() {
            continue;
        }

        let message = format!("the volumes of {id} on {host} lack {}", paths.join(", "));
        let hint = format!(
            "if the guest is running, do not stop it yet: its hypervisor still has a deleted image, so pause it, copy the \
             image back from /proc/PID/fd with `cp -p`, and restart it. Otherwise mount its disk, put it back with the VM \
             user as its owner, or choose a backup from `blixard volume backups {id}` for `blixard volume restore {id} \
             --restart --at NAME`"
        );
        problems.push(Problem::new(ProblemCode::VolumeMissing, Subject::Instance(&name), message, hint));
    }
    problems
}
