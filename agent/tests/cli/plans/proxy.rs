//! A proxy in front of an agent. It records requests, and responds to some RPCs in the agent's place.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use blixard_testkit::agents::Host;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::UnixListener;
use tonic::Status;
use tonic::body::Body;
use tower::Service as _;

/// The length of the header of a gRPC message.
const FRAME_HEADER_BYTES: usize = 5;

pub struct Proxy {
    socket: PathBuf,
    /// The last request of each RPC.
    requests: Arc<Mutex<BTreeMap<String, Bytes>>>,
}

impl Proxy {
    pub async fn start(host: &Host, unimplemented: &'static [&'static str]) -> Self {
        Self::with_responses(host, |rpc| unimplemented.contains(&rpc).then(|| Err(Status::unimplemented("")))).await
    }

    /// `respond` returns the encoded reply or the error for an RPC, or `None` to forward the request.
    pub async fn with_responses(
        host: &Host,
        respond: impl Fn(&str) -> Option<Result<Vec<u8>, Status>> + Copy + Send + Sync + 'static,
    ) -> Self {
        static STARTED: AtomicUsize = AtomicUsize::new(0);
        let name = format!("proxy-{}.sock", STARTED.fetch_add(1, Ordering::Relaxed));
        let agent = blixard_proto::client::connect_unix(&host.dir.path().join("run/api.sock")).await.unwrap();
        let proxy = Self { socket: host.dir.path().join(name), requests: Arc::default() };
        let listener = UnixListener::bind(&proxy.socket).unwrap();
        let requests = proxy.requests.clone();
        let service = service_fn(move |request: http::Request<Incoming>| {
            let mut agent = agent.clone();
            let requests = requests.clone();
            async move {
                let (head, body) = request.into_parts();
                let rpc = head.uri.path().rsplit('/').next().unwrap().to_owned();
                let body = body.collect().await.unwrap().to_bytes();
                requests.lock().unwrap().insert(rpc.clone(), body.slice(FRAME_HEADER_BYTES..));
                if let Some(response) = respond(&rpc) {
                    return Ok(response.map_or_else(Status::into_http, |message| grpc_response(&message)));
                }
                std::future::poll_fn(|context| agent.poll_ready(context)).await?;
                agent.call(http::Request::from_parts(head, Body::new(Full::new(body)))).await
            }
        });
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(
                    http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service.clone()),
                );
            }
        });
        proxy
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = crate::blixard();
        command.args(arguments).arg("--socket").arg(&self.socket);
        command
    }

    pub fn last(&self, rpc: &str) -> Bytes {
        self.requests.lock().unwrap()[rpc].clone()
    }
}

fn grpc_response(message: &[u8]) -> http::Response<Body> {
    let frame = [&[0][..], &u32::try_from(message.len()).unwrap().to_be_bytes(), message].concat();
    let mut trailers = http::HeaderMap::new();
    Status::ok("").add_header(&mut trailers).unwrap();
    http::Response::new(Body::new(Full::new(Bytes::from(frame)).with_trailers(std::future::ready(Some(Ok(trailers))))))
}
