//! Calls every method of the API with every role, for its own tenant and for another one. The methods come from the
//! .proto files and from `/openapi.json`. What a node answers is the table at the end of docs/reference/access.md, which
//! `REWRITE=1` writes.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use holdfast_client::proto::v1 as api;
use holdfast_client::proto::v1::reservations_client::ReservationsClient;
use prost::Message as _;
use serde_json::{Value, json};

use super::{admin, code, request, send, start};
use crate::harness::TestFolder;
use crate::session::RawSession;
use crate::{client, http};

const TABLE_HEAD: &str =
    "| method | no credential | service | worker | viewer | operator | backup |\n|---|---|---|---|---|---|---|\n";

#[derive(Debug)]
enum Method {
    /// `Service/Method`, and whether its request has a tenant as its first field.
    Grpc(String, bool),
    /// A call in a session, and its field number.
    InSession(String, u32),
    /// `METHOD /path`.
    Http(String),
}

impl Method {
    fn name(&self) -> String {
        match self {
            Self::Grpc(name, _) | Self::Http(name) => format!("`{name}`"),
            Self::InSession(name, _) => format!("`{name}` in a session"),
        }
    }

    /// The code of the failure. Most requests are invalid, which only a caller with access finds out.
    async fn call(&self, address: SocketAddr, token: Option<&str>, tenant: &str) -> anyhow::Result<String> {
        let with_tenant = api::LookupRequest { tenant: tenant.to_owned(), key: String::new() };
        let mut encoded = with_tenant.encode_to_vec();
        // Its tenant is that of the Reserve in its first field.
        if self.name().contains("Keep`") {
            let reserve = Some(api::ReserveRequest { tenant: tenant.to_owned(), ..Default::default() });
            encoded = api::KeepRequest { reserve, delivery: None }.encode_to_vec();
        }
        match self {
            Self::Grpc(name, _) if name.ends_with("/Keep") => {
                let (mut grpc, keep) =
                    (ReservationsClient::new(client::channel(address)?), api::KeepRequest::decode(&*encoded)?);
                Ok(grpc.keep(request(keep, token)?).await.err().map(grpc_code).unwrap_or_default())
            }
            Self::Grpc(name, has_tenant) => {
                let message = if *has_tenant { with_tenant } else { api::LookupRequest::default() };
                let mut grpc = tonic::client::Grpc::new(client::channel(address)?);
                grpc.ready().await?;
                let (path, codec) =
                    (format!("/holdfast.v1.{name}").parse()?, tonic_prost::ProstCodec::<_, ()>::default());
                Ok(grpc.unary(request(message, token)?, path, codec).await.err().map(grpc_code).unwrap_or_default())
            }
            Self::InSession(_, field) => {
                let mut call = Vec::new();
                prost::encoding::bytes::encode(*field, &encoded, &mut call);
                let call = api::SessionCall::decode(call.as_slice())?.call.context("no such call")?;
                match RawSession::with_token(client::channel(address)?, token).await {
                    Ok(mut session) => code(&mut session, call).await,
                    Err(error) => Ok(grpc_code(error.downcast()?)),
                }
            }
            Self::Http(target) => {
                let target = target.replace("{tenant}", tenant).replace("{key}", "k").replace("{code}", "forbidden");
                let target = match target.as_str() {
                    "GET /v1/watch" | "GET /v1/conflicts" => format!("{target}?tenant={tenant}"),
                    "GET /v1/contract" => format!("{target}?tenant={tenant}&endpoint=e"),
                    _ => target,
                };
                Ok(send(address, &target, &body(&target, tenant), token).await?.code())
            }
        }
    }

    /// What a caller gets for its own tenant and for another one.
    async fn cell(&self, address: SocketAddr, token: Option<&str>) -> anyhow::Result<&'static str> {
        let (own, other) = (self.call(address, token, "acme").await?, self.call(address, token, "other").await?);
        Ok(match (own.as_str(), other.as_str()) {
            ("path-unknown", _) => bail!("{self:?} has no row in src/serving/api/access/methods.rs"),
            ("unauthenticated", "unauthenticated") => "401",
            ("forbidden", "forbidden") => "403",
            ("unauthenticated" | "forbidden" | "body-invalid", _) => bail!("{self:?}: {own}, and {other} for another"),
            (_, "forbidden") => "own tenants",
            _ => "yes",
        })
    }
}

fn grpc_code(status: tonic::Status) -> String {
    let code = match status.code() {
        tonic::Code::Unauthenticated => "unauthenticated",
        tonic::Code::PermissionDenied => "forbidden",
        tonic::Code::Unimplemented => "path-unknown",
        other => other.description(),
    };
    code.to_owned()
}

/// A body that has the members which a path requires.
fn body(target: &str, tenant: &str) -> Value {
    let mut body = match target.trim_start_matches("POST /v1/") {
        "reserve" | "peek" | "withdraw" => json!({ "fingerprint": "aa" }),
        "complete" => json!({ "token": "t", "envelope": { "status": 200 } }),
        "release" | "end" => json!({ "token": "t" }),
        "extend" => json!({ "token": "t", "lease_ms": 1000 }),
        "checkpoint" => json!({ "token": "t", "checkpoint": { "name": "n" } }),
        "claim" => json!({ "worker": "w" }),
        "resolve" => {
            json!({ "fencing": { "epoch": 1, "sequence": 1 }, "verdict": "not_executed", "actor": "a", "reason": "r" })
        }
        "keep" => {
            let reserve = json!({ "tenant": tenant, "key": "k", "fingerprint": "aa" });
            return json!({ "reserve": reserve, "delivery": { "method": "POST", "path": "/" } });
        }
        "traffic" => return json!({ "reporter": "", "sequence": 1, "period_ms": 100 }),
        "conflicts/take" => return json!({ "id": "", "worker": "w" }),
        "conflicts/close" => return json!({ "id": "", "compensated": true, "worker": "w", "reason": "r" }),
        _ => return json!({}),
    };
    if let Some(members) = body.as_object_mut() {
        members.extend([("tenant".to_owned(), json!(tenant)), ("key".to_owned(), json!("k"))]);
    }
    body
}

/// The methods and the calls of a session in the text of a .proto file.
fn grpc_methods(proto: &str) -> Vec<Method> {
    let (mut methods, mut block) = (Vec::new(), "");
    for line in proto.lines() {
        match *line.trim().split([' ', '(', ')', ';']).collect::<Vec<_>>() {
            ["service" | "message", name, ..] => block = name,
            ["rpc", name, request, ..] => {
                let fields =
                    proto.split(&format!("message {request} {{")).nth(1).and_then(|rest| rest.split('}').next());
                let has_tenant = fields.is_some_and(|fields| fields.contains("string tenant = 1;"));
                methods.push(Method::Grpc(format!("{block}/{name}"), has_tenant));
            }
            [request, name, "=", field, ..] if block == "SessionCall" && request.ends_with("Request") => {
                let (first, rest) = name.split_at(1);
                methods.extend(field.parse().map(|field| Method::InSession(first.to_uppercase() + rest, field)));
            }
            _ => {}
        }
    }
    methods
}

async fn all_methods(address: SocketAddr) -> anyhow::Result<Vec<Method>> {
    let files = std::fs::read_dir(Path::new(crate::REPOSITORY).join("proto/holdfast/v1"))?;
    let mut files = files.map(|file| Ok(file?.path())).collect::<anyhow::Result<Vec<_>>>()?;
    files.sort();
    let mut methods = Vec::new();
    for file in files.iter().rev() {
        methods.extend(grpc_methods(&std::fs::read_to_string(file)?));
    }
    let document = http::get(address, "/openapi.json").await?.json()?;
    for (path, operations) in document.get("paths").and_then(Value::as_object).context("no paths")? {
        let verbs = operations.as_object().context("no operations")?.keys();
        methods.extend(verbs.map(|verb| Method::Http(format!("{} {path}", verb.to_uppercase()))));
    }
    Ok(methods)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_method_allows_the_documented_roles() -> anyhow::Result<()> {
    let place = TestFolder::new()?;
    let node = start(place.data(), "require").await?;
    let mut tokens = vec![None];
    for (name, role) in
        ["service --tenant acme", "worker --tenant acme", "viewer", "operator", "backup"].iter().enumerate()
    {
        tokens.push(Some(admin(place.data(), &format!("token create {name} --role {role}"))?));
    }
    let mut table = String::new();
    for method in all_methods(node.address()).await? {
        table += &format!("| {} |", method.name());
        for token in &tokens {
            table += &format!(" {} |", method.cell(node.address(), token.as_deref()).await?);
        }
        table.push('\n');
    }
    let path = Path::new(crate::REPOSITORY).join("docs/reference/access.md");
    let page = std::fs::read_to_string(&path)?;
    let (text, documented) = page.split_once(TABLE_HEAD).context("the page has no table")?;
    match std::env::var_os("REWRITE") {
        Some(_) => std::fs::write(&path, format!("{text}{TABLE_HEAD}{table}"))?,
        None => ensure!(documented == table, "docs/reference/access.md differs from what the node allows:\n{table}"),
    }

    let planted = grpc_methods("service Admin {\n  rpc Planted(StatusRequest) returns (StatusResponse);\n}");
    for token in &tokens {
        let refused = planted.first().context("no method")?.cell(node.address(), token.as_deref()).await;
        ensure!(refused.is_err_and(|error| error.to_string().contains("has no row")));
    }
    node.stop().await
}
