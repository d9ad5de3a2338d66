//! The kernel events that wake the taps service: changes of links, addresses, nftables rules, VMs' files and the
//! directory.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use std::{fs, io};

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::inotify;
use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType};

use crate::run_dir::RunDir;

/// `RTMGRP_LINK`, `RTMGRP_IPV4_IFADDR` and `RTMGRP_IPV6_IFADDR` of `linux/rtnetlink.h`.
const LINKS: u32 = 0x1;
const ADDRESSES: u32 = 0x10 | 0x100;
/// The bit of `NFNLGRP_NFTABLES` of `linux/netfilter/nfnetlink.h`.
const NFTABLES: u32 = 1 << (7 - 1);
/// Every message about a table or its contents has the table's name, which starts with this.
const TABLE_NAME: &[u8] = b"blixard";
const DATAGRAM_BYTES: usize = 16 << 10;

pub struct Events {
    links: OwnedFd,
    addresses: OwnedFd,
    /// The renewal of a lifetime causes an event too, and changes nothing.
    known_addresses: Vec<if_addrs::Interface>,
    files: OwnedFd,
    /// Absent on a kernel without netfilter, which has no rules to restore.
    rules: Option<OwnedFd>,
}

impl Events {
    pub fn subscribe() -> io::Result<Self> {
        let files = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
        let rules = subscribe(Some(netlink::NETFILTER), NFTABLES)
            .inspect_err(|error| eprintln!("blixard gate: cannot watch for firewall reloads: {error}"));
        Ok(Self {
            links: subscribe(None, LINKS)?,
            addresses: subscribe(None, ADDRESSES)?,
            known_addresses: Vec::new(),
            files,
            rules: rules.ok(),
        })
    }

    /// Adds the watches, also after one has ended because its folder was deleted.
    pub fn watch_files(&self, run_dir: &RunDir) -> io::Result<()> {
        for (folder, changes) in [
            // Removal of a VM's files needs its own watch, because the VM's taps are already gone by then.
            (run_dir.vms(), inotify::WatchFlags::DELETE),
            (run_dir.network_directory().with_file_name(""), inotify::WatchFlags::MOVED_TO),
        ] {
            fs::create_dir_all(&folder)?;
            inotify::add_watch(&self.files, folder, changes)?;
        }
        Ok(())
    }

    /// Waits for a relevant event and drains the queues. Returns whether a table of Blixard may have changed.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + timeout;
        loop {
            let sources = [&self.links, &self.addresses, &self.files].into_iter().chain(&self.rules);
            let mut sources: Vec<_> = sources.map(|source| PollFd::new(source, PollFlags::IN)).collect();
            let left = deadline.saturating_duration_since(Instant::now()).try_into().expect("the timeout is short");
            match poll(&mut sources, Some(&left)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
            let mut changes = [0; 4096];
            let mut has_file_changes = false;
            while rustix::io::read(&self.files, &mut changes).is_ok_and(|bytes| bytes > 0) {
                has_file_changes = true;
            }
            let mut has_link_changes = drain(&self.links, |_| true)?;
            if drain(&self.addresses, |_| true)? {
                let before = std::mem::replace(&mut self.known_addresses, if_addrs::get_if_addrs()?);
                has_link_changes |= before != self.known_addresses;
            }
            let has_rule_changes = self.rules.as_ref().map_or(Ok(false), |rules| drain(rules, changes_own_table))?;
            if has_file_changes || has_link_changes || has_rule_changes || Instant::now() >= deadline {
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

/// Container runtimes change other tables often.
fn changes_own_table(datagram: &[u8]) -> bool {
    datagram.windows(TABLE_NAME.len()).any(|bytes| bytes == TABLE_NAME)
}
