//! A buffered API request body that can be replayed to one host after another until one responds.

use std::sync::{Arc, Mutex, PoisonError};

use futures_util::stream::{self, StreamExt as _};
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use hyper::body::{Bytes, Frame};
use tokio::sync::oneshot;
use tonic::Status;
use tonic::body::Body;

/// Length of the gRPC message prefix: a compression flag and the message length.
const PREFIX: usize = 5;

/// A complete request body, or the start of a streaming one.
#[derive(Clone)]
pub struct ReplayBody {
    buffered: Bytes,
    /// The rest of a streaming body. Taken by the host that responds.
    rest: Option<Arc<Mutex<Option<Body>>>>,
}

/// Releases the rest of the body to a host that has started to respond. If dropped, the rest stays for the next host.
pub struct BodyCommit(oneshot::Sender<()>);

impl BodyCommit {
    pub fn commit(self) {
        // There is no receiver if the body was complete.
        let _ = self.0.send(());
    }
}

impl ReplayBody {
    pub fn complete(bytes: Bytes) -> Self {
        Self { buffered: bytes, rest: None }
    }

    /// Buffers the first message of a streaming body.
    ///
    /// # Errors
    /// The body ends early or the message exceeds `max_bytes`.
    pub async fn buffer_first_message(mut body: Body, max_bytes: usize) -> Result<Self, Status> {
        let mut buffered = Vec::new();
        while message_in(&buffered).is_none() {
            let frame = body.frame().await.ok_or_else(|| Status::invalid_argument("the request is empty"))??;
            buffered.extend_from_slice(&frame.into_data().unwrap_or_default());
            if buffered.len() > max_bytes {
                return Err(Status::out_of_range(format!(
                    "the first message of the request exceeds {max_bytes} bytes"
                )));
            }
        }
        Ok(Self { buffered: buffered.into(), rest: Some(Arc::new(Mutex::new(Some(body)))) })
    }

    /// Returns the encoded first message.
    pub fn message(&self) -> &[u8] {
        message_in(&self.buffered).unwrap_or_default()
    }

    /// Returns the body for an attempt on one host, and the handle that releases the rest of it.
    pub fn attempt(self) -> (Body, BodyCommit) {
        let (commit, committed) = oneshot::channel();
        let Self { buffered, rest } = self;
        let Some(rest) = rest else { return (Body::new(Full::new(buffered)), BodyCommit(commit)) };
        let rest = stream::once(committed).flat_map(move |commit| {
            let taken = commit.ok().and_then(|()| rest.lock().unwrap_or_else(PoisonError::into_inner).take());
            stream::iter(taken).flat_map(BodyStream::new)
        });
        let body = StreamBody::new(stream::iter([Ok(Frame::data(buffered))]).chain(rest));
        (Body::new(body), BodyCommit(commit))
    }
}

fn message_in(bytes: &[u8]) -> Option<&[u8]> {
    let length = u32::from_be_bytes(bytes.get(1..PREFIX)?.try_into().ok()?);
    bytes.get(PREFIX..)?.get(..usize::try_from(length).ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(text: &str) -> Vec<u8> {
        [&[0][..], &u32::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat()
    }

    /// Builds a body that arrives in pieces of three bytes.
    async fn replay_body(messages: &[&str], max_bytes: usize) -> Result<ReplayBody, Status> {
        let bytes: Vec<_> = messages.iter().flat_map(|text| message(text)).collect();
        let pieces: Vec<_> =
            bytes.chunks(3).map(|piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)))).collect();
        ReplayBody::buffer_first_message(Body::new(StreamBody::new(stream::iter(pieces))), max_bytes).await
    }

    #[tokio::test]
    async fn a_host_that_does_not_respond_gets_only_the_first_message() {
        let request = replay_body(&["web-0", "l", "s"], 100).await.unwrap();
        assert_eq!(request.message(), b"web-0");
        let (body, refused) = request.clone().attempt();
        drop(refused);
        let got = body.collect().await.unwrap().to_bytes();
        assert_eq!(got[..10], message("web-0"));
        assert!(got.len() < 13, "{got:?}");
        let (body, commit) = request.attempt();
        commit.commit();
        assert_eq!(body.collect().await.unwrap().to_bytes(), ["web-0", "l", "s"].map(message).concat());
    }

    #[tokio::test]
    async fn a_truncated_or_oversized_first_message_is_refused() {
        assert_eq!(replay_body(&[], 100).await.err().unwrap().code(), tonic::Code::InvalidArgument);
        assert_eq!(replay_body(&["web-0"], 8).await.err().unwrap().code(), tonic::Code::OutOfRange);
        assert_eq!(ReplayBody::complete(message("web-0").into()).message(), b"web-0");
        assert_eq!(ReplayBody::complete(Bytes::new()).message(), b"");
    }
}
