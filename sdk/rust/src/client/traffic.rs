//! Sends the layer's traffic reports. Unlike other calls they neither make a node a suspect nor use the retry budget, so
//! their failures do not change how calls on keys are sent.

use super::Client;
use super::error::{Certainty, Error, SendError, codes};
use crate::proto::v1;
use crate::proto::v1::traffic_client::TrafficClient;

impl Client {
    /// Sends a report to each node in order, until one acknowledges it or refuses it permanently.
    pub(crate) async fn report_traffic(&self, report: &v1::ReportTrafficRequest) -> Result<(), Error> {
        let nodes = self.0.view().nodes();
        let message = "no node address is configured".to_owned();
        let mut last = SendError::permanent(codes::UNREACHABLE, Certainty::Definite, message);
        for picked in nodes {
            let send = |channel| async move { TrafficClient::new(channel).report_traffic(report.clone()).await };
            let Err(failed) = picked.node.request(self.0.settings.attempt_timeout, send).await else { return Ok(()) };
            last = failed;
            if last.retry_after.is_none() {
                break;
            }
        }
        // The reporter may have sent this report before.
        Err(last.into_error(Certainty::Indefinite))
    }

    /// Returns a random name for a reporter.
    pub(crate) fn new_reporter_id(&self) -> String {
        hex::encode(self.nonce())
    }

    /// Returns the client version, or the name of this crate if the application has set none.
    pub(crate) fn program(&self) -> &str {
        match self.0.settings.client_version.as_str() {
            "" => concat!("holdfast-rust/", env!("CARGO_PKG_VERSION")),
            version => version,
        }
    }

    /// Returns the runtime of the client's connections.
    pub(crate) fn runtime(&self) -> &tokio::runtime::Handle {
        &self.0.runtime
    }
}
