//! Streams the logs of instances and tasks from this host's journal.

use blixard_host::systemd::journal::{Journal, JournalError, Line, LogQuery, LogSource};
use blixard_model::limits;
use blixard_proto::api as proto;
use futures_util::StreamExt as _;
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::api::middleware::permissions;
use crate::api::{ApiCaller, ApiService, parse};

/// Maximum lines per message.
const MAX_LINES_PER_MESSAGE: usize = 500;
/// Maximum instances and tasks per request. Each adds arguments to the `journalctl` command line.
const MAX_SOURCES: usize = limits::LOG_SOURCES.max;

impl ApiService {
    pub(crate) fn lines(
        &self,
        request: proto::LogsRequest,
    ) -> Result<impl Stream<Item = Result<proto::LogsReply, Status>> + use<>, Status> {
        let proto::LogsRequest { instances, tasks, since, newest, follow, .. } = request;
        // Without a unit, journalctl would read the whole journal.
        if !(1..=MAX_SOURCES).contains(&(instances.len() + tasks.len())) {
            return Err(Status::invalid_argument(format!("specify 1 to {MAX_SOURCES} instances or tasks")));
        }
        let (role, many) = permissions::MANY_LINES;
        if newest > Some(many)
            && let Some(caller) = ApiCaller::current()
        {
            caller.require_role(Some(role), format_args!("--lines above {many}"))?;
        }

        let instances = instances.iter().map(|instance| parse(instance).map(LogSource::Instance));
        let sources = instances.chain(tasks.iter().map(|task| parse(task).map(LogSource::Task)));
        let sources = sources.collect::<Result<_, _>>()?;

        let _running = self.runtime.enter();
        let lines = Journal::default().read(LogQuery { sources, since, newest, follow });
        let lines = ReceiverStream::new(lines.map_err(|error| failed(&error))?);
        Ok(lines.ready_chunks(MAX_LINES_PER_MESSAGE).flat_map(|lines| tokio_stream::iter(replies(lines))))
    }
}

/// Batches `lines` into one message, followed by the error that ended the stream, if any.
fn replies(lines: Vec<Result<Line, JournalError>>) -> Vec<Result<proto::LogsReply, Status>> {
    let mut read = Vec::new();
    let mut error = None;
    for line in lines {
        match line {
            Ok(Line { at, source, text, by_systemd }) => {
                read.push(proto::LogLine { at, instance: source.to_string(), text, by_systemd });
            }
            Err(reason) => error = Some(Err(failed(&reason))),
        }
    }
    std::iter::once(Ok(proto::LogsReply { lines: read })).chain(error).collect()
}

fn failed(error: &JournalError) -> Status {
    Status::internal(blixard_sys::error_chain(error))
}
