//! Reads kernel tables over netlink, for the facts that `/proc` lacks.
//!
//! `netlink-packet-core` encodes and splits the messages and their attributes. The callers read the one struct at the start of
//! a message themselves: the libraries for those have thousands of lines and a macro crate, which every host would compile.

use std::io;

use netlink_packet_core::{
    DefaultMessage, Emitable as _, NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
    NlasIterator,
};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

/// The kernel sends no larger part of a dump.
const DATAGRAM_BYTES: usize = 32 << 10;
/// Messages begin at multiples of this.
const ALIGNMENT: usize = 4;

/// Returns all entries of the table that `request` names.
///
/// # Errors
/// The kernel refuses the request, or this process may not use netlink.
pub fn dump(protocol: Option<Protocol>, request: DefaultMessage) -> io::Result<Vec<DefaultMessage>> {
    exchange(protocol, NLM_F_REQUEST | NLM_F_DUMP, request)
}

/// Returns the one entry that `request` selects.
///
/// # Errors
/// As [`dump`].
pub fn get(protocol: Option<Protocol>, request: DefaultMessage) -> io::Result<DefaultMessage> {
    exchange(protocol, NLM_F_REQUEST, request)?.pop().ok_or_else(|| io::ErrorKind::NotFound.into())
}

fn exchange(protocol: Option<Protocol>, flags: u16, request: DefaultMessage) -> io::Result<Vec<DefaultMessage>> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    let header = NetlinkHeader::new(flags, 0, 0);
    let mut encoded = Vec::new();
    NetlinkMessage::new(header, request.into()).emit(&mut encoded).map_err(io::Error::other)?;
    send(&socket, &encoded, SendFlags::empty())?;

    let mut messages = Vec::new();
    let mut datagram = vec![0; DATAGRAM_BYTES];
    loop {
        // The kernel queues each part during the call before, so there is never a reason to wait.
        let (received, _) = recv(&socket, &mut datagram[..], RecvFlags::DONTWAIT)?;

        let mut rest = &datagram[..received];
        while !rest.is_empty() {
            let message = NetlinkMessage::deserialize(rest).map_err(io::Error::other)?;
            rest = rest.get((message.header.length as usize).next_multiple_of(ALIGNMENT)..).unwrap_or_default();
            match message.payload {
                // Only a dump has a message that marks its end.
                NetlinkPayload::InnerMessage(message) if flags & NLM_F_DUMP == 0 => return Ok(vec![message]),
                NetlinkPayload::InnerMessage(message) => messages.push(message),
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                NetlinkPayload::Done(done) => match done.code {
                    None | Some(0) => return Ok(messages),
                    Some(code) => return Err(io::Error::from_raw_os_error(code.wrapping_neg())),
                },
                _ => {}
            }
        }
    }
}

/// Splits a message into the struct of `N` bytes at its start, and its attributes.
pub fn split<const N: usize>(message: &DefaultMessage) -> Option<(&[u8; N], NlasIterator<'_>)> {
    let (header, attributes) = message.payload().split_first_chunk()?;
    Some((header, NlasIterator::new(attributes).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dump_has_the_loopback_link_and_a_refused_one_is_an_error() {
        /// The size of `struct ifinfomsg`.
        const LINK_BYTES: usize = 16;
        let links = dump(None, DefaultMessage::new(libc::RTM_GETLINK, vec![0; LINK_BYTES])).unwrap();
        let mut attributes = links.iter().flat_map(|link| split::<LINK_BYTES>(link).unwrap().1);
        assert!(attributes.any(|attribute| attribute.kind() == libc::IFLA_IFNAME && attribute.value() == b"lo\0"));

        let refused = dump(None, DefaultMessage::new(u16::MAX, vec![0; LINK_BYTES])).unwrap_err();
        assert_eq!(refused.raw_os_error(), Some(libc::EOPNOTSUPP));
    }
}
