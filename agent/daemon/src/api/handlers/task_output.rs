//! Serves the recorded output of this host's tasks.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use blixard_host::run_dir::RunDir;
use blixard_host::task_output::{self, FrameBatch, OutputStream, RecordingEnd};
use blixard_model::types::TaskId;
use blixard_proto::api::{self as proto, TaskOutputEnd};
use tonic::Status;

use crate::api::{ApiService, parse};

/// The amount of output in one response.
const BATCH_BYTES: u64 = 512 << 10;
/// How long a request waits for new output, and how often it checks meanwhile.
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The locations of this host's task files.
#[derive(Clone)]
pub struct TaskFiles {
    pub run_dir: RunDir,
    pub tasks_dir: PathBuf,
}

impl ApiService {
    pub(crate) async fn task_output(
        &self,
        request: &proto::ReadTaskOutputRequest,
    ) -> Result<proto::ReadTaskOutputReply, Status> {
        let task: TaskId = parse(&request.task)?;
        let offset = request.offset;
        let files = self.instances()?.task_files();
        let started = Instant::now();
        let mut changes = self.handle()?.assignments();
        loop {
            changes.mark_unchanged();
            let is_active = self.read(|state, own| state.tasks_on(own.node).any(|placed| placed == task))?;
            let files = files.clone();
            let reply = self.runtime.spawn_blocking(move || read(&files, task, offset, is_active)).await;
            let reply = reply
                .map_err(|_| Status::unavailable("the agent is stopping"))?
                .map_err(|error| Status::internal(format!("cannot read the output of {task}: {error}")))?;
            let is_empty = reply.chunks.is_empty() && reply.end() == TaskOutputEnd::Open;
            if !is_empty || !request.wait || started.elapsed() >= WAIT_TIMEOUT {
                return Ok(reply);
            }

            // The end of the task changes this host's assignments, so the end of its output does not wait for a poll.
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }
}

/// Reads from a task's recording. `is_active` is whether the cluster expects the task to run on this host.
fn read(files: &TaskFiles, task: TaskId, offset: u64, is_active: bool) -> io::Result<proto::ReadTaskOutputReply> {
    // These are checked first: if nothing can write any more, the read below sees everything.
    let is_installed = files.run_dir.task(task).exists();
    let has_exited = files.run_dir.task_exit(task).exists();
    let may_grow = (is_active || is_installed) && !has_exited;
    if is_active && !is_installed && offset == 0 {
        // The task may not have started, and the file may be that of an earlier cluster's task with the same ID.
        return Ok(proto::ReadTaskOutputReply::default());
    }
    reply(&task_output::path(&files.tasks_dir, task), offset, may_grow)
}

fn reply(path: &Path, offset: u64, may_grow: bool) -> io::Result<proto::ReadTaskOutputReply> {
    let (FrameBatch { chunks, next, end }, exists) = match task_output::read(path, offset, BATCH_BYTES) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            (FrameBatch { next: offset, ..FrameBatch::default() }, false)
        }
        batch => (batch?, true),
    };
    let end = match end {
        Some(RecordingEnd::Complete) => TaskOutputEnd::Complete,
        Some(RecordingEnd::TooLarge) => TaskOutputEnd::TooLarge,
        Some(RecordingEnd::NoSpace) => TaskOutputEnd::NoSpace,
        None if may_grow || !chunks.is_empty() => TaskOutputEnd::Open,
        None if !exists => TaskOutputEnd::Missing,
        None | Some(RecordingEnd::Interrupted) => TaskOutputEnd::Interrupted,
    };
    let chunk = |task_output::OutputChunk { stream, at, data }| proto::TaskOutputChunk {
        is_stderr: stream == OutputStream::Stderr,
        at,
        data,
    };
    Ok(proto::ReadTaskOutputReply { chunks: chunks.into_iter().map(chunk).collect(), next, end: end.into() })
}

#[cfg(test)]
mod tests {
    use blixard_host::run_dir;
    use blixard_host::task_output::Writer;

    use super::*;

    #[test]
    fn a_recording_without_an_end_is_open_only_while_its_task_can_write() {
        use TaskOutputEnd::{Interrupted, Missing, Open};
        let dir = tempfile::tempdir().unwrap();
        let task = TaskId(1);
        let files = TaskFiles { run_dir: RunDir::new(dir.path()), tasks_dir: dir.path().to_owned() };
        let seen = |offset, is_active| {
            let reply = read(&files, task, offset, is_active).unwrap();
            (reply.chunks.len(), reply.end())
        };
        assert_eq!([seen(0, true), seen(0, false)], [(0, Open), (0, Missing)]);
        Writer::create(&task_output::path(dir.path(), task)).unwrap().append(OutputStream::Stdout, 0, b"text");
        assert_eq!(seen(0, true), (0, Open), "a file from before the start is not this task's");
        run_dir::write(&files.run_dir.task(task), &()).unwrap();
        let next = read(&files, task, 0, true).unwrap().next;
        assert_eq!([seen(0, true), seen(next, false)], [(1, Open), (0, Open)]);
        run_dir::write(&files.run_dir.task_exit(task), &()).unwrap();
        assert_eq!([seen(0, true), seen(next, true)], [(1, Open), (0, Interrupted)]);
    }
}
