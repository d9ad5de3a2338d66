//! Runs the declared program that makes a provider route a floating address to this host.
//!
//! Nothing can recall a request that a former holder has sent, and that may take effect after this host's. So the holder
//! repeats a call that has succeeded too: soon at first, and then rarely enough for a provider's rate limit.

use std::collections::BTreeMap;
use std::io;
use std::net::Ipv4Addr;
use std::process::Command;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use blixard_host::net::exchange::{POLL_INTERVAL, ProviderRoute, route_unit};
use blixard_model::types::Attempt;
use blixard_sys::program::run_tool_within;

use super::background::BackgroundStep;
use super::run;
use super::steps::Steps;

const AFTER_FAILURE: Backoff = Backoff { first: Duration::from_secs(2), longest: Duration::from_secs(120) };
const AFTER_SUCCESS: Backoff = Backoff { first: Duration::from_secs(10), longest: Duration::from_secs(300) };
/// The unit has its own timeout, of at most 600 s.
const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(660);
/// How often a running call is checked.
const CALL_INTERVAL: Duration = Duration::from_millis(100);

struct Backoff {
    first: Duration,
    longest: Duration,
}

/// Starts and cancels the calls.
pub trait Provider: Send + 'static {
    type Call: Send;

    fn start(&mut self, address: Ipv4Addr) -> Self::Call;
    /// Returns the result of a call, or the call itself while it runs.
    fn finish(&mut self, call: Self::Call) -> Result<io::Result<()>, Self::Call>;
    fn cancel(&mut self, address: Ipv4Addr) -> io::Result<()>;
}

/// The units of the NixOS module, which have the credentials and the timeout.
pub struct RouteUnits;

impl Provider for RouteUnits {
    type Call = JoinHandle<io::Result<()>>;

    fn start(&mut self, address: Ipv4Addr) -> Self::Call {
        let unit = route_unit(address);
        thread::spawn(move || {
            let began = SystemTime::now();
            let started = run_tool_within(Command::new("systemctl").args(["start", &unit]), "", SYSTEMCTL_TIMEOUT);
            started.map(drop).map_err(|error| logged_failure(&unit, began).map_or(error, io::Error::other))
        })
    }

    fn finish(&mut self, call: Self::Call) -> Result<io::Result<()>, Self::Call> {
        if call.is_finished() { Ok(call.join().expect("running a program does not panic")) } else { Err(call) }
    }

    fn cancel(&mut self, address: Ipv4Addr) -> io::Result<()> {
        run(&format!("systemctl stop --no-block {}", route_unit(address)), "").map(drop)
    }
}

/// Returns how a unit has failed, which only the journal knows once systemd has unloaded it.
///
/// The program's own output is left out, because it may contain a credential.
fn logged_failure(unit: &str, since: SystemTime) -> Option<String> {
    let since = since.duration_since(UNIX_EPOCH).ok()?.as_secs();
    run("journalctl --sync", "").ok()?;
    let query = format!("journalctl --since=@{since} --output=cat --output-fields=UNIT_RESULT,EXIT_STATUS UNIT={unit}");

    match run(&query, "").ok()?.lines().collect::<Vec<_>>()[..] {
        [.., "timeout"] => Some("the program has timed out".to_owned()),
        [.., status, "exit-code"] => Some(format!("the program has exited with status {status}")),
        _ => None,
    }
}

pub struct ProviderRoutes<P: Provider> {
    provider: P,
    routes: BTreeMap<Ipv4Addr, Route<P::Call>>,
}

struct Route<C> {
    results: ProviderRoute,
    call: Option<C>,
    due_at: Instant,
    /// The number of calls in a row that have ended like the last.
    streak: u32,
}

impl<C> Route<C> {
    const fn new(results: ProviderRoute, due_at: Instant) -> Self {
        Self { results, call: None, due_at, streak: 0 }
    }

    fn record(&mut self, error: Option<String>, now: Instant) {
        if error.is_some() != self.results.error.is_some() {
            self.streak = 0;
        }
        let Backoff { first, longest } = if error.is_some() { AFTER_FAILURE } else { AFTER_SUCCESS };
        self.due_at = now + first.saturating_mul(2_u32.saturating_pow(self.streak)).min(longest);
        self.streak += 1;
        self.results.is_routed |= error.is_none();
        self.results.error = error;
    }
}

impl<P: Provider> ProviderRoutes<P> {
    /// Continues from the last output of an earlier process.
    pub fn resume(provider: P, known: &BTreeMap<Ipv4Addr, ProviderRoute>) -> Self {
        let routes = known.iter().map(|(address, results)| (*address, Route::new(results.clone(), Instant::now())));
        Self { provider, routes: routes.collect() }
    }

    fn advance(&mut self, held: &BTreeMap<Ipv4Addr, Attempt>, now: Instant, steps: &mut Steps) {
        self.routes.retain(|address, route| {
            let is_held = held.get(address) == Some(&route.results.attempt);
            if !is_held {
                _ = steps.record("cancel the routing of a released address", self.provider.cancel(*address));
            }
            is_held
        });
        for (&address, &attempt) in held {
            let new = || Route::new(ProviderRoute { attempt, is_routed: false, error: None }, now);
            let route = self.routes.entry(address).or_insert_with(new);
            match route.call.take().map(|call| self.provider.finish(call)) {
                Some(Ok(result)) => route.record(result.err().map(|error| error.to_string()), now),
                Some(Err(running)) => route.call = Some(running),
                None if now >= route.due_at => route.call = Some(self.provider.start(address)),
                None => {}
            }
        }
    }

    fn results(&self) -> BTreeMap<Ipv4Addr, ProviderRoute> {
        self.routes.iter().map(|(address, route)| (*address, route.results.clone())).collect()
    }
}

impl<P: Provider> BackgroundStep for ProviderRoutes<P> {
    const NAME: &str = "provider-routes";
    /// The addresses that this host has, each with its assignment.
    type Input = BTreeMap<Ipv4Addr, Attempt>;
    type Output = BTreeMap<Ipv4Addr, ProviderRoute>;

    fn run(&mut self, held: &Self::Input, steps: &mut Steps) -> Self::Output {
        self.advance(held, Instant::now(), steps);
        self.results()
    }

    fn initial_output(&self) -> Self::Output {
        self.results()
    }

    fn interval(&self) -> Duration {
        let waits = self.routes.values().map(|route| match route.call {
            Some(_) => CALL_INTERVAL,
            None => route.due_at.saturating_duration_since(Instant::now()),
        });
        // Without an input, nothing advances a resumed route.
        waits.min().unwrap_or(POLL_INTERVAL).max(CALL_INTERVAL)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 10);

    #[derive(Default)]
    struct Mock {
        /// `None` while calls hang.
        succeeds: Option<bool>,
        calls: usize,
        cancellations: usize,
    }

    impl Provider for Mock {
        type Call = ();

        fn start(&mut self, _: Ipv4Addr) {
            self.calls += 1;
        }

        fn finish(&mut self, (): ()) -> Result<io::Result<()>, ()> {
            Ok(if self.succeeds.ok_or(())? { Ok(()) } else { Err(io::Error::other("refused")) })
        }

        fn cancel(&mut self, _: Ipv4Addr) -> io::Result<()> {
            self.cancellations += 1;
            Ok(())
        }
    }

    /// Returns the seconds at which calls begin while the host holds the address.
    fn hold(
        routes: &mut ProviderRoutes<Mock>,
        attempt: u64,
        began: Instant,
        seconds: std::ops::Range<u64>,
    ) -> Vec<u64> {
        let held = [(ADDRESS, Attempt(attempt))].into();
        let calls = seconds.filter(|second| {
            let before = routes.provider.calls;
            for _ in ["start", "finish"] {
                routes.advance(&held, began + Duration::from_secs(*second), &mut Steps::default());
            }
            routes.provider.calls > before
        });
        calls.collect()
    }

    #[test]
    fn a_failed_call_is_retried_and_a_successful_one_repeated_ever_more_rarely() {
        let began = Instant::now();
        let mut routes = ProviderRoutes::resume(Mock { succeeds: Some(false), ..Mock::default() }, &BTreeMap::new());
        let state = |routes: &ProviderRoutes<Mock>| {
            (routes.results()[&ADDRESS].is_routed, routes.results()[&ADDRESS].error.is_some())
        };
        assert_eq!(hold(&mut routes, 1, began, 0..400), [0, 2, 6, 14, 30, 62, 126, 246, 366]);
        assert_eq!(state(&routes), (false, true));
        routes.provider.succeeds = Some(true);
        assert_eq!(hold(&mut routes, 1, began, 400..1400), [486, 496, 516, 556, 636, 796, 1096, 1396]);
        assert_eq!(state(&routes), (true, false));
        routes.provider.succeeds = Some(false);
        assert_eq!(hold(&mut routes, 1, began, 1400..1700), [1696, 1698]);
        assert_eq!(state(&routes), (true, true));
    }

    #[test]
    fn a_call_runs_alone_and_ends_with_its_assignment() {
        let known = ProviderRoute { attempt: Attempt(1), is_routed: true, error: None };
        let mut routes = ProviderRoutes::resume(Mock::default(), &[(ADDRESS, known.clone())].into());
        let began = Instant::now();
        assert_eq!(hold(&mut routes, 1, began, 0..100), [0]);
        assert_eq!(routes.results()[&ADDRESS], known);
        assert_eq!(hold(&mut routes, 2, began, 100..200), [100]);
        assert!(!routes.results()[&ADDRESS].is_routed);
        routes.advance(&BTreeMap::new(), began, &mut Steps::default());
        assert_eq!((routes.provider.cancellations, routes.results().len()), (2, 0));
    }
}
