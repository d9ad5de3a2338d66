//! A client of a standby's relay that sends whatever a test gives it.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::Arc;

use blixard_cluster::pki::{ExpectedPeer, NodeIdentity, member_client};
use blixard_host::volumes::note::Note;
use blixard_relay::wire::{ImageSpec, PROTOCOL, ReplicationHello, ReplicationResponse};
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use serde::Serialize;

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
        let mut prefix = [0; 8];
        self.0.read_exact(&mut prefix)?;
        let header_bytes = u32::from_be_bytes(*prefix.first_chunk().unwrap()) as usize;
        let payload_bytes = u32::from_be_bytes(*prefix.last_chunk().unwrap()) as usize;
        let mut message = vec![0; header_bytes + payload_bytes];
        self.0.read_exact(&mut message)?;
        Ok(postcard::from_bytes(&message[..header_bytes]).unwrap())
    }
}
