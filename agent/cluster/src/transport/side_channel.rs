//! Connections to any member for proxied API requests. They are separate from the links because responses may be
//! long-lived streams, and a connection allows only a limited number of streams.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_model::types::NodeId;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::connect::LazyChannel;
use super::{Member, Shared, link};

/// One connection to each member that a request was proxied to.
#[derive(Default)]
pub struct SideChannels(Mutex<BTreeMap<NodeId, SideChannel>>);

struct SideChannel {
    member: Member,
    channel: LazyChannel,
    /// Dropped with the channel, which closes its connection.
    _alive: watch::Sender<()>,
}

impl SideChannels {
    /// Returns the channel to a member. It connects on first use.
    pub fn channel(&self, node: NodeId, shared: &Arc<Shared>) -> Option<Channel> {
        let member = shared.directory.borrow().get(node)?.clone();
        let mut channels = self.channels();
        let side_channel = channels.entry(node).or_insert_with(|| {
            let (alive, gone) = watch::channel(());
            let channel = link::lazy_channel(node, &member, |_| {}, shared, gone);
            SideChannel { member, channel, _alive: alive }
        });
        Some(side_channel.channel.acquire())
    }

    /// Keeps the connections for which `keep` returns true. The others close immediately, aborting their calls.
    pub fn retain(&self, keep: impl Fn(NodeId, &Member) -> bool) {
        self.channels().retain(|node, side_channel| keep(*node, &side_channel.member));
    }

    /// Closes the connections that were not used since the previous call, once their RPCs have completed.
    pub fn close_unused(&self) {
        self.channels().values_mut().for_each(|side_channel| side_channel.channel.close_if_unused());
    }

    fn channels(&self) -> MutexGuard<'_, BTreeMap<NodeId, SideChannel>> {
        self.0.lock().expect("the lock is not poisoned")
    }
}
