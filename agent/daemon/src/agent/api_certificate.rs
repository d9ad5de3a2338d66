//! Obtains and renews the certificate for stock gRPC clients, on a host that has the port for users.
//!
//! The certificate is stored, so that a restart does not depend on a host with the cluster secret.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use blixard_cluster::pki::{CertificateClock, NodeIdentity};
use blixard_cluster::transport::Transport;
use blixard_model::types::Hash;
use blixard_sys::durable;

use super::inbound::InboundHandler;
use crate::api::ApiService;

/// File name of the DER certificate, stored next to the node's certificate.
const FILE: &str = "api-certificate";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// The delay after a failure doubles from the first value to the second.
const RETRY_DELAY: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(120));

pub struct ApiCertificate {
    pub dir: PathBuf,
    pub clock: CertificateClock,
    pub api: ApiService,
    pub inbound: Arc<InboundHandler>,
    pub transport: Arc<Transport>,
}

impl ApiCertificate {
    /// Keeps the certificate current until the future is dropped.
    pub async fn run(self) {
        let mut certificate = std::fs::read(self.dir.join(FILE)).unwrap_or_default();
        let mut delay = RETRY_DELAY.0;

        while let Some(node) = self.transport.identity() {
            let current = node.for_api(certificate.clone(), self.clock).ok();
            let is_due = current.as_ref().is_none_or(|current| current.needs_renewal(self.clock));
            self.publish(current);
            if !is_due {
                tokio::time::sleep(CHECK_INTERVAL).await;
                continue;
            }

            match self.obtain(&node).await {
                Ok(next) => {
                    certificate = next.issued.certificate.clone();
                    delay = RETRY_DELAY.0;
                    self.publish(Some(next));
                    if let Err(error) = durable::replace(&self.dir.join(FILE), &certificate) {
                        tracing::warn!(%error, "cannot store the API certificate");
                    }
                    tokio::time::sleep(CHECK_INTERVAL).await;
                }
                Err(error) => {
                    // The first attempts may fail while the cluster starts.
                    if delay >= CHECK_INTERVAL {
                        tracing::warn!(error, "cannot obtain the API certificate for gRPC clients; retrying");
                    }
                    tokio::time::sleep(delay).await;
                    delay = (delay * 2).min(RETRY_DELAY.1);
                }
            }
        }
    }

    fn publish(&self, identity: Option<NodeIdentity>) {
        let identity = identity.map(Arc::new);
        self.api
            .ports()
            .send_if_modified(|ports| std::mem::replace(&mut ports.api_identity, identity) != ports.api_identity);
    }

    /// Issues the certificate here if this host has the cluster secret, and otherwise requests it from another host.
    async fn obtain(&self, node: &NodeIdentity) -> Result<NodeIdentity, String> {
        let request = node.api_request().map_err(|error| blixard_sys::error_chain(&error))?;
        let issuer = Hash::of(&node.issued.authorities[0]);
        let accept = |certificate| node.for_api(certificate, self.clock);
        match self.inbound.reissue(&request, issuer).ok().and_then(|certificate| accept(certificate).ok()) {
            Some(identity) => Ok(identity),
            None => self.transport.renew(node, &request, issuer, accept).await,
        }
    }
}
