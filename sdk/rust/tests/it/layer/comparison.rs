//! What the store gets to compare a request by, for each setting of the layer.

use anyhow::ensure;
use holdfast_client::client::Client;
use holdfast_client::fingerprint::Selection;
use holdfast_client::http::{Rules, Severity};
use holdfast_client::layer::{Builder, IdempotencyLayer};
use holdfast_client::proto::v1::fingerprint::Kind;
use holdfast_client::proto::v1::session_call::Call;
use http::Request;

use super::{Bench, Body, count, counting, full, ran};
use crate::fake::{Fault, Region};

/// A setting of the builder.
type Setting = fn(Builder) -> Builder;

const SHORT: &str = "1234";
const LONG: &str = "12345";

/// Returns a bench whose client has not called a node yet.
fn unconnected(rules: Rules, setting: Setting) -> anyhow::Result<Bench> {
    let (region, nodes) = Region::start(1)?;
    let client =
        Client::builder().nodes(nodes.iter().map(|node| node.address.to_string())).attempts(1).connect_lazy()?;
    let layer = setting(IdempotencyLayer::builder(client).rules(rules.with_max_request_bytes(SHORT.len()))).build();
    Ok(Bench { region, layer, results: Default::default(), _nodes: nodes })
}

fn request(body: &'static str) -> Request<Body> {
    let request = Request::post("/a?b").header("idempotency-key", body).header("x-account", "7");
    let request = request.header("authorization", "1").header("proxy-authorization", "2").header("cookie", "3");
    request.body(full(body)).expect("valid request")
}

/// Sends a short and a long request, and describes the fingerprints of the Reserve calls.
async fn sent(bench: &Bench) -> anyhow::Result<String> {
    for body in [SHORT, LONG] {
        bench.send(counting(&count(), 201), request(body)).await?;
    }
    let describe = |call| match call {
        Call::Reserve(reserve) => Some(match reserve.fingerprint?.kind? {
            Kind::Digest(_) => "digest".to_owned(),
            Kind::Request(sent) => {
                assert_eq!(
                    (sent.method.as_str(), sent.path.as_str(), &sent.body[..]),
                    ("POST", "/a?b", SHORT.as_bytes())
                );
                let names: Vec<_> = sent.headers.iter().map(|header| header.name.as_str()).collect();
                format!("{}({})", if sent.partial { "partial" } else { "whole" }, names.join(" "))
            }
        }),
        _ => None,
    };
    let described: Vec<_> =
        bench.region.received().into_iter().filter_map(|received| describe(received.call)).collect();
    Ok(described.join(", "))
}

fn own_selection() -> Rules {
    Rules::default().with_selection(Selection::default())
}

#[tokio::test]
async fn the_store_compares_by_default_and_gets_the_credentials_that_it_may_compare() -> anyhow::Result<()> {
    let with_credentials = "whole(x-account authorization cookie)";
    let naming_cookie = Rules::default().with_fingerprint_headers(["Cookie"]);
    let naming_none = Rules::default().with_fingerprint_headers(["content-type"]);
    let cases: [(Rules, Setting, String); 7] = [
        (naming_cookie, |builder| builder, "whole(x-account cookie), partial(x-account cookie)".to_owned()),
        (naming_none, |builder| builder, "whole(x-account), partial(x-account)".to_owned()),
        (Rules::default(), |builder| builder, format!("{with_credentials}, partial(x-account authorization cookie)")),
        (own_selection(), |builder| builder, "digest, digest".to_owned()),
        (Rules::default(), Builder::compare_locally, "digest, digest".to_owned()),
        (
            Rules::default(),
            Builder::compare_in_store,
            format!("{with_credentials}, partial(x-account authorization cookie)"),
        ),
        (own_selection(), Builder::compare_in_store, format!("{with_credentials}, digest")),
    ];
    for (rules, setting, expected) in cases {
        assert_eq!(sent(&unconnected(rules, setting)?).await?, expected);
    }
    Ok(())
}

#[tokio::test]
async fn the_request_follows_a_digest_that_cannot_be_compared_unless_it_may_not() -> anyhow::Result<()> {
    let cases: [(Setting, &str); 2] = [
        (
            |builder| builder,
            "digest, whole(x-account authorization cookie), digest, partial(x-account authorization cookie)",
        ),
        (Builder::compare_locally, "digest, digest"),
    ];
    for (setting, expected) in cases {
        let bench = unconnected(own_selection(), setting)?;
        bench.region.fault(1, Fault::ComparesRequestsOnly);
        assert_eq!(sent(&bench).await?, expected);
    }
    let (bench, runs) = (unconnected(Rules::default(), Builder::compare_locally)?, count());
    bench.region.fault(1, Fault::ComparesRequestsOnly);
    let refused = bench.send(counting(&runs, 201), request(SHORT)).await?;
    ensure!((refused.status, refused.code()) == (409, "request-not-comparable".to_owned()), "{}", refused.head());
    ensure!(refused.header("stripe-should-retry") == Some("false") && ran(&runs) == 0);
    Ok(())
}

#[tokio::test]
async fn headers_above_the_limits_of_a_node_are_compared_by_a_digest() -> anyhow::Result<()> {
    let bench = unconnected(Rules::default(), |builder| builder)?;
    let many = (0..200).fold(Request::post("/"), |request, number| request.header(format!("x-{number}"), "v"));
    ensure!(
        bench.send(counting(&count(), 201), many.header("idempotency-key", "k").body(full(""))?).await?.status == 201
    );
    ensure!(sent(&bench).await?.starts_with("digest, whole"));
    Ok(())
}

#[tokio::test]
async fn the_fail_mode_applies_if_no_node_has_ever_answered() -> anyhow::Result<()> {
    for (severity, expected) in [(Severity::High, 503), (Severity::Low, 201)] {
        let mut bench = unconnected(Rules::of(severity), |builder| builder)?;
        bench._nodes.clear();
        assert_eq!(bench.send(counting(&count(), 201), request(SHORT)).await?.status, expected);
    }
    Ok(())
}
