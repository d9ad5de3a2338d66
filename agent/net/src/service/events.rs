//! The events that wake the network service: changes of links, addresses, routing and nftables rules, VMs' files, the
//! directory, a launcher's request and the results of background jobs.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};
use std::{fs, io};

use blixard_host::run_dir::RunDir;
use rustix::event::{EventfdFlags, PollFd, PollFlags, eventfd, poll};
use rustix::fs::inotify;
use rustix::io::Errno;
use rustix::net::netlink::{self, SocketAddrNetlink};
use rustix::net::{AddressFamily, Protocol, RecvFlags, SocketFlags, SocketType};

use crate::plan::ruleset::NftTable;

const LINKS: u32 = libc::RTMGRP_LINK.cast_unsigned();
const ROUTING_RULES: u32 = libc::RTMGRP_IPV4_RULE.cast_unsigned();
const ADDRESSES: u32 = (libc::RTMGRP_IPV4_IFADDR | libc::RTMGRP_IPV6_IFADDR).cast_unsigned();
const NFTABLES: u32 = 1 << (libc::NFNLGRP_NFTABLES - 1);
const DATAGRAM_BYTES: usize = 16 << 10;

pub struct Events {
    links: OwnedFd,
    addresses: OwnedFd,
    /// The renewal of a lifetime causes an event too, and changes nothing.
    known_addresses: Vec<if_addrs::Interface>,
    files: OwnedFd,
    /// The eventfd that background jobs signal.
    pub jobs: OwnedFd,
    /// Absent on a kernel without netfilter, which has no rules to restore.
    rules: Option<OwnedFd>,
}

impl Events {
    pub fn subscribe() -> io::Result<Self> {
        let files = inotify::init(inotify::CreateFlags::NONBLOCK | inotify::CreateFlags::CLOEXEC)?;
        let rules = subscribe(Some(netlink::NETFILTER), NFTABLES)
            .inspect_err(|error| eprintln!("blixard network: cannot watch for firewall reloads: {error}"));
        Ok(Self {
            links: subscribe(None, LINKS | ROUTING_RULES)?,
            addresses: subscribe(None, ADDRESSES)?,
            known_addresses: Vec::new(),
            files,
            jobs: eventfd(0, EventfdFlags::NONBLOCK | EventfdFlags::CLOEXEC)?,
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

        // If the run directory is full, a launcher waits for the next poll instead.
        let wakeup = run_dir.network_wakeup();
        if wakeup.exists() || fs::File::create(&wakeup).is_ok() {
            inotify::add_watch(&self.files, wakeup, inotify::WatchFlags::OPEN)?;
        }
        Ok(())
    }

    /// Waits for a relevant event and drains the queues. Returns the tables that may have changed.
    pub fn wait(&mut self, timeout: Duration) -> io::Result<BTreeSet<NftTable>> {
        let deadline = Instant::now() + timeout;
        loop {
            let sources = [&self.links, &self.addresses, &self.files, &self.jobs].into_iter().chain(&self.rules);
            let mut sources: Vec<_> = sources.map(|source| PollFd::new(source, PollFlags::IN)).collect();
            let left = deadline.saturating_duration_since(Instant::now()).try_into().expect("the timeout is short");
            match poll(&mut sources, Some(&left)) {
                Ok(_) | Err(Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }

            let mut has_changes = drain(&self.links, |_| {})?;
            for source in [&self.files, &self.jobs] {
                while rustix::io::read(source, &mut [0; 4096]).is_ok_and(|bytes| bytes > 0) {
                    has_changes = true;
                }
            }
            if drain(&self.addresses, |_| {})? {
                let before = std::mem::replace(&mut self.known_addresses, if_addrs::get_if_addrs()?);
                has_changes |= before != self.known_addresses;
            }

            let mut tables = BTreeSet::new();
            if let Some(rules) = &self.rules {
                drain(rules, |datagram| tables.extend(datagram.map_or_else(|| NftTable::ALL.into(), named_tables)))?;
            }

            if has_changes || !tables.is_empty() || Instant::now() >= deadline {
                return Ok(tables);
            }
        }
    }
}

fn subscribe(protocol: Option<Protocol>, groups: u32) -> io::Result<OwnedFd> {
    let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::RAW, SocketFlags::CLOEXEC, protocol)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

/// Passes each pending datagram to `handle`, or `None` if it was lost or truncated. Returns whether there was any.
fn drain(socket: &OwnedFd, mut handle: impl FnMut(Option<&[u8]>)) -> io::Result<bool> {
    let mut datagram = vec![0; DATAGRAM_BYTES];
    let mut found = false;
    loop {
        match rustix::net::recv(socket, &mut datagram[..], RecvFlags::TRUNC | RecvFlags::DONTWAIT) {
            Ok((_, length)) => handle(datagram.get(..length)),
            Err(Errno::NOBUFS) => handle(None),
            Err(Errno::INTR) => continue,
            Err(Errno::AGAIN) => return Ok(found),
            Err(error) => return Err(error.into()),
        }
        found = true;
    }
}

/// Every message about a table or its contents has the table's name as a C string. Container runtimes change other
/// tables often.
fn named_tables(datagram: &[u8]) -> BTreeSet<NftTable> {
    let strings = datagram.split(|byte| *byte == 0).filter(|string| string.starts_with(b"blixard"));
    strings
        .flat_map(|string| NftTable::ALL.into_iter().filter(move |table| table.name().as_bytes() == string))
        .collect()
}
