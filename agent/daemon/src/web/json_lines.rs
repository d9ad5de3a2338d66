//! Streaming JSON Lines responses, with each line flushed immediately.

use std::convert::Infallible;
use std::io::Write as _;

use axum::body::Body;
use axum::response::{IntoResponse as _, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http::{HeaderMap, header};
use serde::Serialize;
use tonic::Status;

/// Disables response buffering in an nginx reverse proxy.
pub const UNBUFFERED: (&str, &str) = ("x-accel-buffering", "no");

pub type Lines = BoxStream<'static, Result<Vec<u8>, Status>>;

pub fn line(value: &impl Serialize) -> Vec<u8> {
    let mut line = serde_json::to_vec(value).expect("the value contains only strings and numbers");
    line.push(b'\n');
    line
}

pub fn accepts_gzip(request: &HeaderMap) -> bool {
    let accepted = request.get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
    accepted.split(',').any(|encoding| encoding.trim() == "gzip")
}

/// Returns a response that streams `lines`. The first error ends it with a line `{"error": "…"}`.
pub fn response(request: &HeaderMap, lines: Lines) -> Response {
    let encoder = accepts_gzip(request).then(|| GzEncoder::new(Vec::new(), Compression::new(2)));
    let encoding = encoder.as_ref().map(|_| [(header::CONTENT_ENCODING, "gzip")]);
    let pieces = stream::unfold(Some((lines, encoder)), async |open| {
        let (mut lines, mut encoder) = open?;
        let (mut chunk, is_last) = match lines.next().await {
            Some(Ok(line)) => (line, false),
            Some(Err(error)) => (line(&serde_json::json!({ "error": error.message() })), true),
            None => (Vec::new(), true),
        };
        if let Some(encoder) = &mut encoder {
            let written =
                encoder.write_all(&chunk).and_then(|()| if is_last { encoder.try_finish() } else { encoder.flush() });
            written.expect("writing to a Vec cannot fail");
            chunk = std::mem::take(encoder.get_mut());
        }
        Some((Ok::<_, Infallible>(chunk), (!is_last).then_some((lines, encoder))))
    });
    ([("content-type", "application/x-ndjson"), UNBUFFERED], encoding, Body::from_stream(pieces.fuse())).into_response()
}
