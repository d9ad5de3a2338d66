//! Attaches to a local instance's serial or graphical console, or to a port of its guest.

use blixard_proto::api as proto;
use futures_util::stream::{self, Stream, StreamExt as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, WriteHalf};
use tokio::task::JoinSet;
use tonic::{Status, Streaming};

use super::instance::GuestStream;
use crate::api::ApiService;
use crate::api::middleware::audit;

/// Maximum output per message.
const MAX_CHUNK_BYTES: usize = 16 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ConsoleTarget {
    /// The serial console, unless the request names a port.
    Serial,
    Graphical,
}

impl ApiService {
    /// Returns the output stream, which ends when the instance exits or the client stops reading.
    pub(crate) async fn attach_stream(
        &self,
        mut request: Streaming<proto::AttachRequest>,
        console: ConsoleTarget,
    ) -> Result<impl Stream<Item = Result<proto::AttachReply, Status>> + use<>, Status> {
        let none = || Status::invalid_argument("the first message must specify an instance");
        let proto::AttachRequest { instance, data, port } = request.message().await?.ok_or_else(none)?;
        let unit = self.local_unit(&instance)?;
        let port = u16::try_from(port).map_err(|_| Status::invalid_argument(format!("invalid port {port}")))?;
        let instances = self.instances()?;
        let instance = unit.instance.clone();
        let (action, connecting) = match (console, port) {
            (ConsoleTarget::Graphical, _) => ("open the graphical console of".to_owned(), instances.display(unit)),
            (ConsoleTarget::Serial, 0) => ("open the console of".to_owned(), instances.console(unit.instance)),
            (ConsoleTarget::Serial, port) => (format!("connect to port {port} of"), instances.port(unit, port)),
        };
        let record = audit::instance_action(&action, &instance);
        let guest = connecting.await.map_err(Status::failed_precondition)?;
        self.record_action(record);
        Ok(self.exchange(guest, data, request.map(|next| next.map(|next| next.data))))
    }

    /// Sends `first` and the `rest` of a client's input to `guest`, and returns the guest's output.
    pub(super) fn exchange<I: Stream<Item = Result<Vec<u8>, Status>> + Send + Unpin + 'static>(
        &self,
        guest: GuestStream,
        first: Vec<u8>,
        rest: I,
    ) -> impl Stream<Item = Result<proto::AttachReply, Status>> + use<I> {
        let (output, input) = tokio::io::split(guest);
        let mut input_task = JoinSet::new();
        input_task.spawn_on(forward_input(first, rest, input), &self.runtime);
        // The input task is dropped, and so cancelled, with the stream.
        let chunks = stream::unfold((output, input_task), async |(mut output, input_task)| {
            let mut data = Vec::with_capacity(MAX_CHUNK_BYTES);
            match output.read_buf(&mut data).await {
                Ok(0) | Err(_) => None,
                Ok(_) => Some((Ok(proto::AttachReply { data }), (output, input_task))),
            }
        });
        // Start the response immediately, even if the instance produces no output.
        stream::iter([Ok(proto::AttachReply::default())]).chain(chunks)
    }
}

/// Forwards client input to the guest until the request ends or the instance exits.
async fn forward_input(
    first: Vec<u8>,
    mut rest: impl Stream<Item = Result<Vec<u8>, Status>> + Unpin,
    mut input: WriteHalf<GuestStream>,
) {
    let mut data = first;
    while input.write_all(&data).await.is_ok() {
        let Some(Ok(next)) = rest.next().await else { break };
        data = next;
    }
    // Half-close: output may continue. A failure means that the instance has exited.
    let _ = input.shutdown().await;
}
