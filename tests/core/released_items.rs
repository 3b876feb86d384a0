//! Code that was written against a released version of the crates still compiles.

use holdfast_client::proto::v1;
use holdfast_client::proto::v1::admin_server::Admin;
use tonic::codegen::BoxStream;

/// Has no method, so no new one can break it. Do not add a type here: Rust has no default for one, so a new method with a
/// stream would break every fake of its service. Such a method belongs to a new service.
struct Fake;

impl Admin for Fake {
    type BackupStream = BoxStream<v1::BackupChunk>;
    type BackupChangesStream = BoxStream<v1::BackupChunk>;
    type ScanKeysStream = BoxStream<v1::ScanKeysResponse>;
}

impl v1::governance_server::Governance for Fake {
    type GetReportStream = BoxStream<v1::ReportChunk>;
}

impl v1::reservations_server::Reservations for Fake {
    type SessionStream = BoxStream<v1::SessionResponse>;
}

impl v1::credentials_server::Credentials for Fake {}
impl v1::data_protection_server::DataProtection for Fake {}
impl v1::queries_server::Queries for Fake {}
impl v1::traffic_server::Traffic for Fake {}

#[tokio::test]
async fn a_fake_of_a_service_needs_only_the_methods_that_it_serves() {
    let response = Fake.announce_backup(tonic::Request::new(v1::AnnounceBackupRequest::default())).await;
    assert_eq!(response.unwrap_err().code(), tonic::Code::Unimplemented);
}
