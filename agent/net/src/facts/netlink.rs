//! Dumps of kernel tables over netlink, for the facts that `/proc` lacks.

use std::io;

use rustix::net::{AddressFamily, Protocol, RecvFlags, SendFlags, SocketFlags, SocketType, recv, send, socket_with};

/// The size of `struct nlmsghdr`.
const HEADER_BYTES: usize = 16;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const DUMP: u16 = 0x301;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The kernel sends no larger part of a dump.
const DATAGRAM_BYTES: usize = 32 << 10;
/// Messages and attributes begin at multiples of this.
const ALIGNMENT: usize = 4;

/// Returns the payload of each message in the response to a request of the type `kind`.
pub fn dump(protocol: Option<Protocol>, kind: u16, request: &[u8]) -> io::Result<Vec<Vec<u8>>> {
    let socket = socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    let length = u32::try_from(HEADER_BYTES + request.len()).expect("requests are short");
    let message = [&length.to_ne_bytes()[..], &kind.to_ne_bytes(), &DUMP.to_ne_bytes(), &[0; 8], request].concat();
    send(&socket, &message, SendFlags::empty())?;

    let mut payloads = Vec::new();
    let mut datagram = vec![0; DATAGRAM_BYTES];
    loop {
        // The kernel queues each part during the call before, so there is never a reason to wait.
        let (received, _) = recv(&socket, &mut datagram[..], RecvFlags::DONTWAIT)?;

        let mut rest = &datagram[..received];
        while let Some(length) = u32_at(rest, 0) {
            let payload = rest.get(HEADER_BYTES..length as usize).ok_or(io::ErrorKind::InvalidData)?;
            match u16_at(rest, 4) {
                Some(NLMSG_DONE | NLMSG_ERROR) => {
                    let errno = u32_at(payload, 0).unwrap_or(0).cast_signed().wrapping_neg();
                    return if errno == 0 { Ok(payloads) } else { Err(io::Error::from_raw_os_error(errno)) };
                }
                _ => payloads.push(payload.to_vec()),
            }
            rest = rest.get((length as usize).next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        }
    }
}

/// Returns the type and the value of each attribute in `bytes`.
pub fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let length = usize::from(u16_at(bytes, 0)?);
        let attribute = (u16_at(bytes, 2)?, bytes.get(4..length)?);
        bytes = bytes.get(length.next_multiple_of(ALIGNMENT)..).unwrap_or_default();
        Some(attribute)
    })
}

pub fn u32_at(bytes: &[u8], offset: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}

fn u16_at(bytes: &[u8], offset: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(offset..)?.first_chunk()?))
}
