//! Stand-ins for a primary and for a standby, which send whatever a test gives them.

use std::io::{self, Read, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use blixard_cluster::pki::{ExpectedPeer, NodeIdentity, member_client, member_server};
use blixard_host::volumes::note::Note;
use blixard_relay::wire::{
    AssumedContent, ImageSpec, PROTOCOL, ReplicationHello, ReplicationRequest, ReplicationResponse,
};
use rustls::{ClientConfig, ClientConnection, ServerConnection, StreamOwned};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::cluster::{Cluster, TIMEOUT};
use crate::{DATA, MIB, instance};

pub struct Peer(pub StreamOwned<ClientConnection, TcpStream>);

pub fn as_member(identity: &NodeIdentity) -> ClientConfig {
    member_client(identity, ExpectedPeer::AnyMember).unwrap()
}

/// Returns the first message of a resync of 2 MiB in the current attempt.
pub fn hello(cluster: &Cluster) -> ReplicationHello {
    ReplicationHello {
        instance: instance(),
        attempt: cluster.record.attempt,
        resumes: false,
        images: vec![ImageSpec { name: DATA.to_owned(), bytes: 2 * MIB }],
        allocated_bytes: 0,
        lineages: [[1; 16], [2; 16]],
    }
}

pub fn frame(header: &impl Serialize, payload: &[u8]) -> Vec<u8> {
    let header = postcard::to_vec(header).unwrap();
    let [header_bytes, payload_bytes] = [&header, payload].map(|part| u32::try_from(part.len()).unwrap().to_be_bytes());
    [&header_bytes[..], &payload_bytes, &header, payload].concat()
}

impl Peer {
    /// Connects to the cluster's standby, and returns its response to `hello`.
    pub fn greet(
        cluster: &Cluster,
        config: ClientConfig,
        hello: &ReplicationHello,
    ) -> io::Result<(Self, ReplicationResponse)> {
        Self::greet_with_note(cluster, config, hello, &serde_json::to_vec(&Note::default())?)
    }

    pub fn greet_with_note(
        cluster: &Cluster,
        mut config: ClientConfig,
        hello: &ReplicationHello,
        note: &[u8],
    ) -> io::Result<(Self, ReplicationResponse)> {
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        let socket = TcpStream::connect(cluster.standby().address)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_nodelay(true)?;
        let tls = ClientConnection::new(Arc::new(config), "blixard".try_into().unwrap()).unwrap();
        let mut peer = Self(StreamOwned::new(tls, socket));
        let response = peer.exchange(&frame(hello, note))?;
        Ok((peer, response))
    }

    pub fn exchange(&mut self, frame: &[u8]) -> io::Result<ReplicationResponse> {
        self.0.write_all(frame)?;
        Ok(read_frame(&mut self.0)?.0)
    }
}

/// Connects to the standby in place of its primary.
pub fn begin_resync(cluster: &mut Cluster) -> Peer {
    let mut greeted = None;
    cluster.wait_for(|cluster| {
        greeted = Peer::greet(cluster, as_member(&cluster.primary().identity), &hello(cluster)).ok();
        matches!(greeted, Some((_, ReplicationResponse::Welcome(_))))
    });
    greeted.unwrap().0
}

fn read_frame<T: DeserializeOwned>(stream: &mut impl Read) -> io::Result<(T, Vec<u8>)> {
    let mut prefix = [0; 8];
    stream.read_exact(&mut prefix)?;
    let header_bytes = u32::from_be_bytes(*prefix.first_chunk().unwrap()) as usize;
    let payload_bytes = u32::from_be_bytes(*prefix.last_chunk().unwrap()) as usize;
    let mut header = vec![0; header_bytes + payload_bytes];
    stream.read_exact(&mut header)?;
    let payload = header.split_off(header_bytes);
    Ok((postcard::from_bytes(&header).unwrap(), payload))
}

/// A standby that responds as a test tells it to.
pub struct ScriptedStandby(StreamOwned<ServerConnection, TcpStream>);

impl ScriptedStandby {
    /// Replaces the standby's relay. Runs `script` after welcoming the primary with a copy of unknown content.
    pub fn spawn<T: Send + 'static>(
        cluster: &mut Cluster,
        script: impl FnOnce(Self) -> T + Send + 'static,
    ) -> JoinHandle<T> {
        cluster.hosts[1].stop_relay();
        let listener = TcpListener::bind(cluster.standby().address).unwrap();
        let mut config = Arc::unwrap_or_clone(member_server(&cluster.standby().identity).unwrap().config);
        config.alpn_protocols = vec![PROTOCOL.to_vec()];
        let config = Arc::new(config);

        thread::spawn(move || {
            // On a busy machine, the primary may give up a handshake and connect again.
            loop {
                let (socket, _) = listener.accept().unwrap();
                socket.set_nodelay(true).unwrap();
                let mut stream = StreamOwned::new(ServerConnection::new(Arc::clone(&config)).unwrap(), socket);
                if read_frame::<ReplicationHello>(&mut stream).is_ok() {
                    stream.write_all(&frame(&ReplicationResponse::Welcome(AssumedContent::Unknown), &[])).unwrap();
                    return script(Self(stream));
                }
            }
        })
    }

    /// Receives `count` requests, apart from pings and notes, and only then responds. Returns them with their payloads.
    pub fn serve(
        &mut self,
        count: usize,
        mut respond: impl FnMut(ReplicationRequest) -> ReplicationResponse,
    ) -> Vec<(ReplicationRequest, Vec<u8>)> {
        let mut requests = Vec::new();
        let mut responses = Vec::new();
        while requests.len() < count {
            let (request, payload) = read_frame(&mut self.0).unwrap();
            if matches!(request, ReplicationRequest::Ping | ReplicationRequest::Note) {
                responses.extend(frame(&ReplicationResponse::Done, &[]));
            } else {
                responses.extend(frame(&respond(request), &[]));
                requests.push((request, payload));
            }
        }
        self.0.write_all(&responses).unwrap();
        requests
    }

    /// Waits until the primary ends the connection, and returns the requests that it has sent until then.
    pub fn remaining_requests(mut self) -> Vec<ReplicationRequest> {
        std::iter::from_fn(|| read_frame(&mut self.0).ok()).map(|(request, _)| request).collect()
    }
}
