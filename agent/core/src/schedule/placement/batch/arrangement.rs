//! A bounded search for an assignment of items to hosts. It knows nothing of the cluster; `batch` supplies the problem and
//! checks the result.
//!
//! The search backtracks, and always continues with the item that has the fewest hosts left.

use blixard_model::types::Resources;

/// Maximum number of items, and of hosts.
pub(crate) const MAX_SIZE: usize = 64;

/// A set of items or of hosts, with one bit for each position.
pub(crate) type Set = u64;

pub(crate) fn set_of(positions: impl IntoIterator<Item = usize>) -> Set {
    positions.into_iter().fold(0, |set, position| set | 1 << position)
}

fn members(mut set: Set) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let first = (set != 0).then(|| set.trailing_zeros() as usize)?;
        set &= set - 1;
        Some(first)
    })
}

pub(crate) struct BatchItem {
    pub request: Resources,
    /// The hosts that could take the item alone, best first.
    pub hosts: Vec<usize>,
    /// The items that must be on another host.
    pub conflicts: Set,
    /// The other replicas of its VM, which should be on another host.
    pub replicas: Set,
    pub anchors: Vec<Anchor>,
}

/// A VM that an item must join.
pub(crate) struct Anchor {
    /// The hosts that have the VM already.
    pub hosts: Set,
    /// The items that are instances of the VM.
    pub items: Set,
}

/// Returns the host of each item. `budget` is the number of checks of an item on a host, and is reduced by those made.
pub(crate) fn pack(items: &[BatchItem], free: &[Resources], budget: &mut usize) -> Option<Vec<usize>> {
    let mut packing = Packing {
        items,
        free: free.to_vec(),
        allowed: items.iter().map(|item| set_of(item.hosts.iter().copied())).collect(),
        on_host: vec![0; free.len()],
        chosen: vec![0; items.len()],
        budget,
    };
    packing.assign(set_of(0..items.len())).then_some(packing.chosen)
}

struct Packing<'a> {
    items: &'a [BatchItem],
    free: Vec<Resources>,
    /// The hosts that each item may still be tried on.
    allowed: Vec<Set>,
    on_host: Vec<Set>,
    /// The host of each item that is no longer open.
    chosen: Vec<usize>,
    budget: &'a mut usize,
}

impl Packing<'_> {
    /// Assigns the items in `open`. Returns false if that is impossible, or the budget is used up.
    fn assign(&mut self, open: Set) -> bool {
        *self.budget = self.budget.saturating_sub(self.items.len() * self.free.len());

        let closed = set_of(0..self.items.len()) & !open;
        if !members(closed).all(|item| self.may_meet_anchors(item, self.chosen[item], open)) {
            return false;
        }

        let options: Vec<(usize, Set)> = members(open).map(|item| (item, self.options(item, open))).collect();
        let Some(&(item, hosts)) = options.iter().min_by_key(|(_, hosts)| hosts.count_ones()) else { return true };
        if *self.budget == 0 || !self.has_enough_in_total(&options) {
            return false;
        }

        let twins = self.twins(item, open);
        let allowed = self.allowed[item];
        for host in self.best_first(item, hosts) {
            if self.try_host(item, host, open) {
                return true;
            }

            // An equal replica would fail on this host too, so it need not be tried there.
            for twin in members(twins) {
                self.allowed[twin] &= !(1 << host);
            }
        }

        for twin in members(twins) {
            self.allowed[twin] = allowed;
        }
        false
    }

    /// Puts an item on `host`, and assigns the rest of `open`. Takes the item off again if that fails.
    fn try_host(&mut self, item: usize, host: usize, open: Set) -> bool {
        let free_before = self.free[host];
        self.free[host] = free_before.saturating_sub(self.items[item].request);
        self.on_host[host] |= 1 << item;
        self.chosen[item] = host;

        if self.assign(open & !(1 << item)) {
            return true;
        }

        self.free[host] = free_before;
        self.on_host[host] &= !(1 << item);
        false
    }

    /// Returns `hosts` in the order in which an item tries them: those with the fewest of its replicas first.
    fn best_first(&self, item: usize, hosts: Set) -> Vec<usize> {
        let item = &self.items[item];
        let mut order: Vec<_> = item.hosts.iter().copied().filter(|host| hosts & 1 << host != 0).collect();
        order.sort_by_key(|host| (self.on_host[*host] & item.replicas).count_ones());
        order
    }

    /// Returns the open replicas of an item that have the same request and the same allowed hosts.
    fn twins(&self, item: usize, open: Set) -> Set {
        let BatchItem { request, replicas, .. } = self.items[item];
        let others = members(replicas & open);
        set_of(
            others.filter(|&other| self.items[other].request == request && self.allowed[other] == self.allowed[item]),
        )
    }

    fn options(&self, item: usize, open: Set) -> Set {
        let BatchItem { request, conflicts, .. } = self.items[item];
        set_of(members(self.allowed[item]).filter(|&host| {
            request.fits_in(self.free[host])
                && self.on_host[host] & conflicts == 0
                && self.may_meet_anchors(item, host, open)
        }))
    }

    /// Returns whether each anchor of an item is on `host`, or may still go there.
    fn may_meet_anchors(&self, item: usize, host: usize, open: Set) -> bool {
        self.items[item].anchors.iter().all(|anchor| {
            anchor.hosts & 1 << host != 0
                || anchor.items & self.on_host[host] != 0
                || members(anchor.items & open).any(|other| self.allowed[other] & 1 << host != 0)
        })
    }

    /// Returns whether the hosts that can still take an item have enough capacity for all of them together.
    fn has_enough_in_total(&self, options: &[(usize, Set)]) -> bool {
        let usable = options.iter().fold(0, |all, (_, hosts)| all | hosts);
        let needed = options.iter().map(|(item, _)| self.items[*item].request);
        let free = members(usable).map(|host| self.free[host]);
        match (total(needed), total(free)) {
            (Some(needed), Some(free)) => needed.fits_in(free),
            _ => true,
        }
    }
}

fn total(mut parts: impl Iterator<Item = Resources>) -> Option<Resources> {
    parts.try_fold(Resources::default(), Resources::checked_add)
}
