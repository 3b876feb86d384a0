//! Tests of the gateway as a process, in front of an upstream that counts its effects. Each module tests one subject:
//!
//! * `malformed_responses`: responses that violate HTTP/1.1
//! * `browsers`: CORS and cookies
//! * `callers`: versions of apps, and storms of one user
//! * `changes`: settings that change at run time
//! * `checks`: health checks of load balancers
//! * `closing`: the last response of a connection
//! * `conditions`: responses after which a client sends its key again
//! * `defaults`: a gateway without settings
//! * `dispositions`: upstreams that choose what happens to a key
//! * `grpc_calls`: deadlines, gRPC-Web, and messages that are serialized anew
//! * `held_keys`: the story of a request without an outcome
//! * `hostile`: refused requests
//! * `http2`: HTTP/2 upstreams
//! * `in_force`: what the gateway and `ctl` say about protection
//! * `keys`: the life of a key
//! * `late_responses`: upstreams that fail or respond late
//! * `limits`: limits of the gateway and of its store
//! * `forwarding`: forwarding of requests and responses
//! * `path_policies`: policies that name a path, on endpoints with another name
//! * `process`: starts gateways
//! * `redelivery`: webhooks that the store keeps, and `ctl key redeliver`
//! * `regions`: failure of the store's region
//! * `released_data`: data that released versions wrote
//! * `fingerprints`: which requests are the same, for the gateway and the tower layer
//! * `secured_store`: a store that requires TLS and a token
//! * `services`: services written with Node.js, Flask and grpcio
//! * `settled_keys`: held keys that the check of their endpoint settles
//! * `shared_connections`: payments beside streams of other callers, over HTTP/2
//! * `slow_clients`: clients that read slowly
//! * `tls`: TLS from clients and to upstreams
//! * `unsent`: unhealthy upstreams, proxies that cannot connect, and broken uploads
//! * `upstream`: an upstream that counts its effects

mod blocked_log;
mod browsers;
mod callers;
mod changes;
mod checks;
mod closing;
mod conditions;
mod dates;
mod defaults;
mod dispositions;
mod fingerprints;
mod forwarding;
mod grpc_calls;
mod held_keys;
mod hostile;
mod http2;
mod in_force;
mod keys;
mod late_responses;
mod limits;
mod losses;
mod malformed_responses;
mod named_callers;
mod path_policies;
mod process;
mod redelivery;
mod regions;
mod released_data;
mod secured_store;
mod services;
mod settled_keys;
mod shared_connections;
mod slow_clients;
mod tls;
mod unsent;
mod upstream;

use std::net::SocketAddr;

/// Returns settings with one route for all requests, with these additional lines.
fn file(upstream: SocketAddr, lines: &str) -> String {
    format!(
        "connect_timeout = \"200ms\"\n[[route]]\npath = \"/{{*path}}\"\nendpoint = \"charges\"\nupstream = \
         [\"http://{upstream}\"]\n{lines}\n"
    )
}

/// Returns the code of a refusal.
fn code(answer: &crate::http::HttpResponse) -> String {
    let problem = answer.json().unwrap_or_default();
    problem.get("code").and_then(|code| code.as_str()).unwrap_or_default().to_owned()
}
