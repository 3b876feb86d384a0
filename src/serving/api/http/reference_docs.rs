//! Generates proto/openapi.json, from which `make site` renders the page of the HTTP API without a compiler. The test
//! fails when the file is outdated, and `REWRITE=1` writes it.

#[test]
fn openapi_reference() -> anyhow::Result<()> {
    let document: serde_json::Value = serde_json::from_slice(&super::openapi::document())?;
    crate::base::golden_files::check("proto/openapi.json", &format!("{document:#}\n"))
}
