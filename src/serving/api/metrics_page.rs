//! `GET /metrics`: all metrics of this node, for Prometheus.

use std::sync::Arc;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{StatusCode, header};
use tokio::sync::Mutex;

use super::error;
use crate::base::platform;
use crate::base::telemetry::metrics::{self, Page};
use crate::region::Region;

/// Limits the node to one page at a time. Further requests wait.
static PAGE_LOCK: Mutex<()> = Mutex::const_new(());

/// Returns the page. A node whose groups have not started has no `region`, and the metrics of its process only.
pub(super) async fn metrics_page(region: Option<Arc<Region>>) -> Response {
    let _turn = PAGE_LOCK.lock().await;
    if let Some(region) = &region {
        region.gauges().refresh().await;
    }
    // Runs on a blocking thread: it reads /proc, and may be long.
    let written = platform::run_blocking(move || {
        let mut page = Page::default();
        metrics::write(&mut page);
        error::write_metrics(&mut page);
        if let Some(region) = region {
            region.gauges().write(&mut page);
        }
        page.finish()
    });
    match written.await {
        Ok(text) => ([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], Body::from(text)).into_response(),
        Err(ended) => {
            tracing::error!(error = %ended, "cannot write the metrics page");
            StatusCode::INTERNAL_SERVER_ERROR.into_response()
        }
    }
}
