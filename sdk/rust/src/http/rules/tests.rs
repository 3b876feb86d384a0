use super::*;

#[test]
fn strict_never_fails_open() {
    let rules = Rules::of(Severity::Low);
    assert_eq!(rules.fail(), FailMode::Open);
    assert_eq!(rules.with_stage(Stage::Strict).fail(), FailMode::Closed);
}

#[test]
fn headers_that_are_never_stored_are_rejected() {
    let named = |name: &str| Rules::default().with_headers([name]);
    for name in ["Server", "date", "traceparent", "Idempotency-Key", "holdfast-trailer-x", "content-length"] {
        let refused = RulesError::NeverStored { name: name.to_ascii_lowercase() };
        assert_eq!(named(name), Err(refused));
    }
    assert_eq!(named("a b"), Err(RulesError::HeaderName { name: "a b".to_owned() }));
    let many = Rules::default().with_headers((0..129).map(|number| format!("x-{number}")));
    assert_eq!(many, Err(RulesError::TooManyHeaders { count: 129 }));
    let rules = named("X-Charge").expect("header of the application");
    assert!(rules.stores_header(&HeaderName::from_static("x-charge")));
    assert!(!rules.stores_header(&HeaderName::from_static("location")), "only the named headers are stored");
}

#[test]
fn values_out_of_bounds_are_clamped() {
    let rules = Rules::default()
        .with_lease(Duration::from_millis(1))
        .with_retention(Duration::ZERO)
        .with_wait(Duration::from_secs(3_600))
        .with_max_request_bytes(usize::MAX)
        .with_max_response_bytes(usize::MAX);
    assert_eq!(rules.lease(), Some(Duration::from_millis(50)));
    assert_eq!((rules.retention(), rules.window()), (Some(Duration::from_secs(1)), Duration::from_secs(1)));
    assert_eq!(rules.wait(), Duration::from_secs(60));
    assert_eq!((rules.max_request_bytes(), rules.max_response_bytes()), (MAX_BODY_BYTES, MAX_BODY_BYTES));
}
