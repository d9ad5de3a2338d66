//! Reports the images that are truncated, or gone from this host. A running guest does not notice that, until it is restarted.

use blixard_host::shell::word;
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use super::context::Context;

pub fn problems(Context { host, volumes, unreplicated, .. }: &Context) -> Vec<Problem> {
    let mut problems = Vec::new();
    for (id, since) in unreplicated {
        let name = id.to_string();
        // An earlier note is about volumes that have been abandoned. One without a generation is used at the next start.
        let Some(note) = volumes.read_note(&name).filter(|note| note.since.0 == 0 || note.since >= *since) else {
            continue;
        };
        let directory = volumes.path(&name);
        let missing = note.missing_images(&directory);
        let truncated = note.truncated_images(&directory);
        if missing.is_empty() {
            continue;
        }

        let mut lacking = Vec::new();
        let mut extensions = Vec::new();
        for image in &missing {
            let path = word(directory.join(image));
            if let Some(bytes) = truncated.get(image) {
                lacking.push(format!("the end of {path}, which has been truncated"));
                extensions.push(format!("`truncate -s {bytes} {path}`"));
            } else {
                lacking.push(path);
            }
        }

        let restore = format!(
            "choose a backup from `blixard volume backups {id}` for `blixard volume restore {id} --restart --at NAME`"
        );
        let hint = if extensions.len() == missing.len() {
            format!("{restore}. To continue with the remaining data instead, run {}", extensions.join(" and "))
        } else {
            format!(
                "if the guest is running, do not stop it yet: its hypervisor still has a deleted image, so pause it, copy \
                 the image back from /proc/PID/fd with `cp -p`, and restart it. Otherwise mount its disk, put it back with \
                 the VM user as its owner, or {restore}"
            )
        };
        let message = format!("the volumes of {id} on {host} lack {}", lacking.join(", "));
        problems.push(Problem::new(ProblemCode::VolumeMissing, Subject::Instance(&name), message, hint));
    }
    problems
}
