//! The kernel events that wake the taps service: changes of links, addresses, nftables rules and VMs' files.

use std::os::fd::OwnedFd;
use std::{fs, io};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify;
use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType};

use crate::run_dir::RunDir;

/// `RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR` and `RTMGRP_IPV6_IFADDR` of `linux/rtnetlink.h`.
const LINKS_AND_ADDRESSES: u32 = 0x1 | 0x10 | 0x100;
/// The bit of `NFNLGRP_NFTABLES` of `linux/netfilter/nfnetlink.h`.
const NFTABLES: u32 = 1 << (7 - 1);
/// The family of the anti-spoofing table.
const NFPROTO_NETDEV: u8 = 5;
/// The size of `struct nlmsghdr`. In an nftables message, the next byte is the table's family.
const HEADER_BYTES: usize = 16;
const DATAGRAM_BYTES: usize = 16 << 10;

pub struct Events {
    links: OwnedFd,
    files: OwnedFd,
    /// Absent on a kernel without netfilter, which has no rules to restore.
    rules: Option<OwnedFd>,
}

impl Events {
    pub fn subscribe(run_dir: &RunDir) -> io::Result<Self> {
        // Removal of a VM's files needs its own watch, because the VM's taps are already gone by then.
        fs::create_dir_all(run_dir.vms())?;
        let files = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
        inotify::add_watch(&files, run_dir.vms(), inotify::WatchFlags::DELETE)?;
        let rules = subscribe(Some(netlink::NETFILTER), NFTABLES)
            .inspect_err(|error| eprintln!("blixard gate: cannot watch for firewall reloads: {error}"));
        Ok(Self { links: subscribe(None, LINKS_AND_ADDRESSES)?, files, rules: rules.ok() })
    }

    /// Waits for a relevant event and drains the queues. Returns whether the anti-spoofing table may have changed.
    pub fn wait(&self) -> io::Result<bool> {
        loop {
            let sources = [&self.links, &self.files].into_iter().chain(&self.rules);
            let mut sources: Vec<_> = sources.map(|source| PollFd::new(source, PollFlags::IN)).collect();
            match poll(&mut sources, None) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let mut removed = [0; 4096];
            let mut has_removals = false;
            while rustix::io::read(&self.files, &mut removed).is_ok_and(|bytes| bytes > 0) {
                has_removals = true;
            }
            let has_link_changes = drain(&self.links, |_| true)?;
            let has_rule_changes = self.rules.as_ref().map_or(Ok(false), |rules| drain(rules, changes_netdev_table))?;
            if has_removals || has_link_changes || has_rule_changes {
                return Ok(has_rule_changes);
            }
        }
    }
}

fn subscribe(protocol: Option<Protocol>, groups: u32) -> io::Result<OwnedFd> {
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

/// Reads all pending datagrams. Returns whether any was relevant, counting lost and truncated ones as relevant.
fn drain(socket: &OwnedFd, is_relevant: fn(&[u8]) -> bool) -> io::Result<bool> {
    let mut datagram = vec![0; DATAGRAM_BYTES];
    let mut found = false;
    loop {
        match rustix::net::recv(socket, &mut datagram[..], RecvFlags::TRUNC | RecvFlags::DONTWAIT) {
            Ok((_, length)) => found |= datagram.get(..length).is_none_or(is_relevant),
            Err(Errno::NOBUFS) => found = true,
            Err(Errno::INTR) => {}
            Err(Errno::AGAIN) => return Ok(found),
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns whether any message in the datagram is about a netdev table. Container runtimes change other tables often.
fn changes_netdev_table(mut datagram: &[u8]) -> bool {
    while let (Some(length), Some(family)) = (datagram.first_chunk(), datagram.get(HEADER_BYTES)) {
        if *family == NFPROTO_NETDEV {
            return true;
        }
        let length = (u32::from_ne_bytes(*length) as usize).max(HEADER_BYTES).next_multiple_of(4);
        datagram = datagram.get(length..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(family: u8, length: u32) -> Vec<u8> {
        let mut message = vec![0; (length as usize).next_multiple_of(4)];
        message[..4].copy_from_slice(&length.to_ne_bytes());
        message[HEADER_BYTES] = family;
        message
    }

    #[test]
    fn a_netdev_message_is_found_anywhere_in_a_batch() {
        assert!(changes_netdev_table(&[message(1, 21), message(2, 40), message(NFPROTO_NETDEV, 20)].concat()));
        assert!(!changes_netdev_table(&[message(1, 21), message(2, 40)].concat()));
        assert!(!changes_netdev_table(&[0; 64]), "a length of zero must not loop");
    }
}
