//! A gzip middleware, in the place of a service's `CompressionLayer`.

use std::io::Write as _;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::Next;
use axum::response::Response;
use flate2::Compression;
use flate2::write::GzEncoder;

/// Compresses the response if the caller accepts that.
pub(crate) async fn compress(request: Request, next: Next) -> Result<Response, StatusCode> {
    let codings = request.headers().get(header::ACCEPT_ENCODING).and_then(|value| value.to_str().ok());
    let accepts = codings.is_some_and(|codings| codings.contains("gzip"));
    let response = next.run(request).await;
    if !accepts || response.headers().contains_key(header::CONTENT_ENCODING) {
        return Ok(response);
    }
    let (mut parts, body) = response.into_parts();
    let body = gzip(body).await.map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)?;
    parts.headers.remove(header::CONTENT_LENGTH);
    parts.headers.insert(header::CONTENT_ENCODING, HeaderValue::from_static("gzip"));
    parts.headers.append(header::VARY, HeaderValue::from_static("accept-encoding"));
    Ok(Response::from_parts(parts, body.into()))
}

async fn gzip(body: Body) -> anyhow::Result<Vec<u8>> {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    encoder.write_all(&to_bytes(body, usize::MAX).await?)?;
    Ok(encoder.finish()?)
}
