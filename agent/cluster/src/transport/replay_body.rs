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
pub struct Held {
    begun: Bytes,
    /// The rest of a streaming body. Taken by the host that responds.
    rest: Option<Arc<Mutex<Option<Body>>>>,
}

/// Releases the rest of the body to a host that has started to respond. If dropped, the rest stays for the next host.
pub struct Answered(oneshot::Sender<()>);

impl Answered {
    pub fn yes(self) {
        // There is no receiver if the body was complete.
        let _ = self.0.send(());
    }
}

impl Held {
    pub fn whole(bytes: Bytes) -> Self {
        Self { begun: bytes, rest: None }
    }

    /// Buffers the first message of a streaming body.
    ///
    /// # Errors
    /// The body ends early or the message exceeds `max_bytes`.
    pub async fn begin(mut body: Body, max_bytes: usize) -> Result<Self, Status> {
        let mut begun = Vec::new();
        while message_in(&begun).is_none() {
            let frame = body.frame().await.ok_or_else(|| Status::invalid_argument("the question is empty"))??;
            begun.extend_from_slice(&frame.into_data().unwrap_or_default());
            if begun.len() > max_bytes {
                return Err(Status::out_of_range(format!("the question begins with more than {max_bytes} bytes")));
            }
        }
        Ok(Self { begun: begun.into(), rest: Some(Arc::new(Mutex::new(Some(body)))) })
    }

    /// Returns the encoded first message.
    pub fn message(&self) -> &[u8] {
        message_in(&self.begun).unwrap_or_default()
    }

    /// Returns the body for an attempt on one host, and the handle that releases the rest of it.
    pub fn ask(self) -> (Body, Answered) {
        let (answered, hears) = oneshot::channel();
        let Self { begun, rest } = self;
        let Some(rest) = rest else { return (Body::new(Full::new(begun)), Answered(answered)) };
        let rest = stream::once(hears).flat_map(move |answered| {
            let taken = answered.ok().and_then(|()| rest.lock().unwrap_or_else(PoisonError::into_inner).take());
            stream::iter(taken).flat_map(BodyStream::new)
        });
        let body = StreamBody::new(stream::iter([Ok(Frame::data(begun))]).chain(rest));
        (Body::new(body), Answered(answered))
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
    async fn held(messages: &[&str], max_bytes: usize) -> Result<Held, Status> {
        let bytes: Vec<_> = messages.iter().flat_map(|text| message(text)).collect();
        let pieces: Vec<_> =
            bytes.chunks(3).map(|piece| Ok::<_, Status>(Frame::data(Bytes::copy_from_slice(piece)))).collect();
        Held::begin(Body::new(StreamBody::new(stream::iter(pieces))), max_bytes).await
    }

    #[tokio::test]
    async fn a_host_that_does_not_respond_gets_only_the_first_message() {
        let question = held(&["web-0", "l", "s"], 100).await.unwrap();
        assert_eq!(question.message(), b"web-0");
        let (body, refused) = question.clone().ask();
        drop(refused);
        let got = body.collect().await.unwrap().to_bytes();
        assert_eq!(got[..10], message("web-0"));
        assert!(got.len() < 13, "{got:?}");
        let (body, answered) = question.ask();
        answered.yes();
        assert_eq!(body.collect().await.unwrap().to_bytes(), ["web-0", "l", "s"].map(message).concat());
    }

    #[tokio::test]
    async fn a_truncated_or_oversized_first_message_is_refused() {
        assert_eq!(held(&[], 100).await.err().unwrap().code(), tonic::Code::InvalidArgument);
        assert_eq!(held(&["web-0"], 8).await.err().unwrap().code(), tonic::Code::OutOfRange);
        assert_eq!(Held::whole(message("web-0").into()).message(), b"web-0");
        assert_eq!(Held::whole(Bytes::new()).message(), b"");
    }
}
