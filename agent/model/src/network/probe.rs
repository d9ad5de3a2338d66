//! Judges the path to another host by the replies to probes of several sizes.
//!
//! It counts rounds instead of time, so a host that was paused blames no path.

use super::PathFault;
use crate::manifest::networks::MIN_MTU;

/// A tunnel repeats a lost handshake after five seconds, and may need two.
const BLOCKED_ROUNDS: u32 = 12;
const NARROW_ROUNDS: u32 = 6;
/// The MTUs that are tried on a narrow path are this far apart, from what Ethernet carries downwards.
const MTU_STEP: usize = 10;
const ETHERNET_MTU: u16 = 1390;
/// The full probes in each round of a search. With one among many smaller ones, a lossy path would seem narrow.
const FULL_PROBES: usize = 8;

/// The state of one path. Each size is given as the MTU of a guest.
#[derive(Default)]
pub struct PathMonitor {
    pub fault: Option<PathFault>,
    silent_rounds: u32,
    /// The rounds with only smaller replies since the last full one, and the largest of these.
    narrow_rounds: u32,
    widest: u16,
}

impl PathMonitor {
    /// Continues with a fault that is already registered, which only a reply ends.
    pub fn new(fault: Option<PathFault>) -> Self {
        Self { fault: fault.filter(|fault| fault.loses_packets()), ..Self::default() }
    }

    /// Returns the sizes of the next round's probes, the largest first.
    pub fn sizes(&self, mtu: u16) -> Vec<u16> {
        if self.narrow_rounds == 0 {
            return vec![mtu, MIN_MTU];
        }
        let steps = (MIN_MTU..=ETHERNET_MTU).rev().step_by(MTU_STEP);
        let steps = steps.filter(|size| self.silent_rounds == 0 && *size < mtu);
        [mtu; FULL_PROBES].into_iter().chain(steps).chain([MIN_MTU]).collect()
    }

    /// Ends a round, given its largest reply.
    pub fn record(&mut self, mtu: u16, reply: Option<u16>) {
        let Some(size) = reply else {
            self.silent_rounds = self.silent_rounds.saturating_add(1);
            if self.silent_rounds >= BLOCKED_ROUNDS {
                self.fault = Some(PathFault::Blocked);
            }
            return;
        };
        self.silent_rounds = 0;
        self.narrow_rounds += 1;
        self.widest = self.widest.max(size);
        if size >= mtu {
            *self = Self::default();
        } else if self.narrow_rounds >= NARROW_ROUNDS {
            *self = Self::new(Some(PathFault::Narrow(self.widest)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the successive verdicts about a path that carries at most these sizes, for these numbers of rounds.
    fn verdicts(registered: Option<PathFault>, phases: &[(u16, usize)]) -> Vec<Option<PathFault>> {
        let mut monitor = PathMonitor::new(registered);
        let mut seen = Vec::new();
        for limit in phases.iter().flat_map(|(limit, rounds)| std::iter::repeat_n(limit, *rounds)) {
            monitor.record(1370, monitor.sizes(1370).into_iter().filter(|size| size <= limit).max());
            seen.push(monitor.fault);
        }
        seen.dedup();
        seen
    }

    #[test]
    fn a_lasting_fault_is_reported_once_and_ends_with_the_first_full_reply() {
        assert_eq!(verdicts(None, &[(0, 60), (1370, 1)]), [None, Some(PathFault::Blocked), None]);
        assert_eq!(verdicts(None, &[(1294, 60), (1370, 1)]), [None, Some(PathFault::Narrow(1290)), None]);
    }

    #[test]
    fn lost_probes_are_no_fault() {
        assert_eq!(verdicts(None, &[(0, 11), (600, 3), (0, 11), (1370, 1)].repeat(9)), [None]);
    }

    #[test]
    fn a_path_that_loses_most_probes_is_not_narrow() {
        let mut monitor = PathMonitor::default();
        for _ in 0..60 {
            monitor.record(1370, monitor.sizes(1370).into_iter().skip(1).step_by(3).max());
            assert_eq!(monitor.fault, None);
        }
    }

    #[test]
    fn a_restart_of_the_agent_ends_no_fault() {
        assert_eq!(verdicts(Some(PathFault::Blocked), &[(0, 3)]), [Some(PathFault::Blocked)]);
    }
}
