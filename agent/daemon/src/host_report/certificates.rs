//! The problems of this host's certificates.

use blixard_cluster::transport::CertificateStatus;
use blixard_model::types::{NodeName, Timestamp};
use blixard_proto::api::Problem;
use blixard_proto::problem::{ProblemCode, Subject};

use crate::doctor::CERTIFICATE_MS;

/// Returns a problem if the agent cannot renew the host's own certificate.
pub fn of_host(host: &NodeName, status: CertificateStatus) -> Option<Problem> {
    let fault = status.fault?;
    Some(Problem::new(
        ProblemCode::CertificateRenewalFailed,
        Subject::Host(host.as_str()),
        format!("the certificate of {host} {} and cannot be renewed: {fault}", expiry(status.left.as_secs())),
        "start a host that has the cluster secret, and check the clocks",
    ))
}

/// Returns a problem if the certificate that the operator has provided is about to expire.
pub fn of_web_ui(host: &NodeName, expires: Timestamp, now: Timestamp) -> Option<Problem> {
    let left_ms = expires.0.saturating_sub(now.0);
    (left_ms < CERTIFICATE_MS).then(|| {
        Problem::new(
            ProblemCode::CertificateExpiring,
            Subject::Host(host.as_str()),
            format!("the web UI certificate of {host} {}", expiry(left_ms / 1000)),
            "renew services.blixard.web.certificateFile",
        )
    })
}

fn expiry(left_seconds: u64) -> String {
    match left_seconds / 3600 {
        _ if left_seconds == 0 => "has expired".to_owned(),
        hours @ 0..72 => format!("expires in {hours} hours"),
        hours => format!("expires in {} days", hours / 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_web_ui_certificate_is_reported_from_two_weeks_before_its_expiry() {
        let day = |number: u64| Timestamp(number * 86_400_000);
        let on = |today| of_web_ui(&"alpha".parse().unwrap(), day(90), day(today)).map(|problem| problem.message);
        assert_eq!(on(76), None);
        assert_eq!(on(77).unwrap(), "the web UI certificate of alpha expires in 13 days");
        assert_eq!(on(91).unwrap(), "the web UI certificate of alpha has expired");
    }
}
