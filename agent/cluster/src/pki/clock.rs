//! The clock for certificates.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustls::pki_types::UnixTime;
use rustls::time_provider::TimeProvider;

/// The system clock, with an offset for tests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct CertificateClock {
    pub ahead: Duration,
}

impl CertificateClock {
    pub fn now(self) -> SystemTime {
        SystemTime::now() + self.ahead
    }

    /// Returns the time since the Unix epoch.
    pub(super) fn unix(self) -> Duration {
        self.now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }
}

impl TimeProvider for CertificateClock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(UnixTime::since_unix_epoch(self.unix()))
    }
}
