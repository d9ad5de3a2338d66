//! Connections to any member apart from the links, for questions that are passed on. The answers may be streams that
//! last, and a connection has room for a limited number.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use blixard_core::types::NodeId;
use tokio::sync::watch;
use tonic::transport::Channel;

use super::connect::OnDemand;
use super::{Member, Shared, link};

/// A connection to each member that was asked something.
#[derive(Default)]
pub struct SideChannels(Mutex<BTreeMap<NodeId, SideChannel>>);

struct SideChannel {
    member: Member,
    channel: OnDemand,
    /// Dropped with the channel, which ends its connection.
    _alive: watch::Sender<()>,
}

impl SideChannels {
    /// The connection to a member, made when it is first used.
    pub fn channel(&self, node: NodeId, shared: &Arc<Shared>) -> Option<Channel> {
        let member = shared.directory.borrow().get(node)?.clone();
        let mut channels = self.channels();
        let side_channel = channels.entry(node).or_insert_with(|| {
            let (alive, gone) = watch::channel(());
            let channel = link::on_demand(node, &member, |_| {}, shared, gone);
            SideChannel { member, channel, _alive: alive }
        });
        Some(side_channel.channel.use_it())
    }

    /// Keeps only these connections. The others end at once, with the calls on them.
    pub fn retain(&self, keep: impl Fn(NodeId, &Member) -> bool) {
        self.channels().retain(|node, side_channel| keep(*node, &side_channel.member));
    }

    /// Closes connections that had no call since the last call of this, once their calls are over.
    pub fn close_unused(&self) {
        self.channels().values_mut().for_each(|side_channel| side_channel.channel.close_if_unused());
    }

    fn channels(&self) -> MutexGuard<'_, BTreeMap<NodeId, SideChannel>> {
        self.0.lock().expect("nothing panics while it holds this lock")
    }
}
