//! The handlers of the suite's routes, and its saga.

use std::sync::LazyLock;

use anyhow::{Context as _, anyhow};
use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::{Extension, Json};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use futures_util::{StreamExt as _, stream};
use holdfast_client::client::{Checkpoint, Envelope};
use holdfast_client::http::Disposition;
use holdfast_client::layer::Execution;
use holdfast_client::saga::{Saga, Step, StepError, Steps};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use sha2::{Digest as _, Sha256};

use crate::App;
use crate::driver::Driver;

/// The driver's answer to an execution.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Script {
    checkpoint: Option<ScriptedCheckpoint>,
    throw: bool,
    fate: Option<Fate>,
    status: u16,
    headers: Vec<(String, String)>,
    body_base64: Option<String>,
    chunks: Vec<Chunk>,
    r#break: bool,
}

#[derive(Deserialize)]
struct ScriptedCheckpoint {
    name: String,
    data: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Fate {
    Stored,
    Released,
    Lapses,
}

#[derive(Deserialize)]
struct Chunk {
    wait: Option<String>,
    base64: String,
}

/// The input of the saga.
#[derive(Deserialize)]
struct Order {
    #[serde(default)]
    case: Value,
    steps: Vec<OrderStep>,
    #[serde(default)]
    catch: bool,
    refuse: Option<String>,
}

#[derive(Deserialize)]
struct OrderStep {
    name: String,
    #[serde(default)]
    undo: bool,
}

/// The driver's answer to a step or an undo.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StepScript {
    result: Value,
    not_now: bool,
    refused: Option<ScriptedRefusal>,
    throw: bool,
}

#[derive(Deserialize)]
struct ScriptedRefusal {
    detail: String,
    status: Option<u16>,
}

pub(crate) async fn bare(headers: HeaderMap, _body: bytes::Bytes) -> (StatusCode, Json<Value>) {
    static PADDING: LazyLock<String> =
        LazyLock::new(|| (0..15_625_u32).map(|number| hex::encode(Sha256::digest(number.to_le_bytes()))).collect());
    let length = headers.get("conformance-padding").and_then(|value| value.to_str().ok()?.parse().ok());
    let status = headers.get("conformance-status").and_then(|value| StatusCode::from_bytes(value.as_bytes()).ok());
    (status.unwrap_or(StatusCode::CREATED), Json(json!({ "padding": PADDING.get(..length.unwrap_or(0)) })))
}

/// Reports the execution to the driver, and responds as the driver says.
pub(crate) async fn scripted(State(app): State<App>, request: Request) -> Response {
    follow_script(app.driver, request).await.expect("the suite expects a panic of a handler that fails")
}

async fn follow_script(driver: Driver, request: Request) -> anyhow::Result<Response> {
    let (parts, body) = request.into_parts();
    let digest = Sha256::digest(to_bytes(body, usize::MAX).await?);
    let execution = parts.extensions.get::<Execution>();
    let report = json!({
        "case": parts.headers.get("conformance-case").and_then(|value| value.to_str().ok()),
        "pid": std::process::id(),
        "method": parts.method.as_str(),
        "target": parts.uri.to_string(),
        "body_sha256": digest.iter().map(|byte| format!("{byte:02x}")).collect::<String>(),
        "execution": execution.map(|execution| describe(execution, &parts.headers)),
    });
    let script: Script = driver.report("/effect", &report).await?;
    if let Some(ScriptedCheckpoint { name, data }) = script.checkpoint {
        let execution = execution.context("an unprotected request has no checkpoint")?;
        let _stale_or_done = execution.checkpoint(Checkpoint { name, data: data.into() }).await?;
    }
    anyhow::ensure!(!script.throw, "the script says throw");
    let mut response = Response::builder().status(script.status);
    if let Some(fate) = script.fate {
        response = response.extension(match fate {
            Fate::Stored => Disposition::Stored,
            Fate::Released => Disposition::Released,
            Fate::Lapses => Disposition::Lapses,
        });
    }
    for (name, value) in script.headers {
        // A value has one character for each byte.
        response = response.header(name, value.chars().map(u8::try_from).collect::<Result<Vec<_>, _>>()?);
    }
    Ok(response.body(match script.body_base64 {
        Some(body) => BASE64_STANDARD.decode(body)?.into(),
        None => chunked(driver, script.chunks, script.r#break),
    })?)
}

fn describe(execution: &Execution, caller: &HeaderMap) -> Value {
    let mut headers = HeaderMap::new();
    execution.propagate("next", caller, &mut headers);
    let propagated: Map<_, _> =
        headers.iter().map(|(name, value)| (name.to_string(), json!(value.to_str().ok()))).collect();
    let checkpoint =
        |Checkpoint { name, data }: &Checkpoint| json!({ "name": name, "data": String::from_utf8_lossy(data) });
    json!({
        "tenant": execution.tenant(),
        "key": execution.key(),
        "attempt": execution.attempt(),
        "possible_duplicate": execution.possible_duplicate(),
        "fencing_token": execution.fencing().to_string(),
        "checkpoint": execution.previous_checkpoint().map(checkpoint),
        "propagated": propagated,
    })
}

fn chunked(driver: Driver, chunks: Vec<Chunk>, breaks: bool) -> Body {
    let data = stream::iter(chunks).then(move |Chunk { wait, base64 }| {
        let driver = driver.clone();
        async move {
            if let Some(path) = wait {
                driver.wait(&path).await?;
            }
            anyhow::Ok(BASE64_STANDARD.decode(base64)?)
        }
    });
    Body::from_stream(data.chain(stream::iter(breaks.then(|| Err(anyhow!("the script says break"))))))
}

pub(crate) async fn saga(
    State(app): State<App>,
    Extension(execution): Extension<Execution>,
    caller: HeaderMap,
    Json(input): Json<Value>,
) -> Response {
    app.saga.run(&execution, &caller, &input).await.into_http()
}

pub(crate) fn order_saga(driver: Driver) -> anyhow::Result<Saga> {
    Ok(Saga::new("order", move |steps, order| run_order(driver.clone(), steps, order))?)
}

async fn run_order(driver: Driver, mut steps: Steps, order: Order) -> Result<Envelope, StepError> {
    let mut results = Vec::new();
    for OrderStep { name, undo } in order.steps {
        let call = StepCall { driver: driver.clone(), case: order.case.clone(), name: name.clone() };
        let (action_call, undo_call) = (call.clone(), call);
        let action = |step| action_call.send("do", step, Value::Null);
        let result = match undo {
            true => {
                steps
                    .step(&name, action, async |step, result| undo_call.send("undo", step, result).await.map(drop))
                    .await
            }
            false => steps.step_without_undo(&name, action).await,
        };
        match result {
            Ok(result) => results.push(result),
            Err(_) if order.catch => {}
            Err(error) => return Err(error),
        }
    }
    match order.refuse {
        Some(detail) => Err(StepError::refused(detail)),
        None => {
            Ok(Envelope::new(201, json!({ "results": results }).to_string()).header("content-type", "application/json"))
        }
    }
}

/// The call of one step or undo to the driver.
#[derive(Clone)]
struct StepCall {
    driver: Driver,
    case: Value,
    name: String,
}

impl StepCall {
    async fn send(self, action: &'static str, step: Step, result: Value) -> Result<Value, StepError> {
        let report = json!({
            "case": self.case,
            "pid": std::process::id(),
            "action": action,
            "step": self.name,
            "key": step.key().as_str(),
            "fencing_token": step.fencing().to_string(),
            "result": result,
        });
        match self.driver.report("/step", &report).await? {
            StepScript { throw: true, .. } => Err("the script says throw".into()),
            StepScript { not_now: true, .. } => Err(StepError::not_now()),
            StepScript { refused: Some(ScriptedRefusal { detail, status }), .. } => {
                Err(StepError::Refused { detail, status: status.unwrap_or(422) })
            }
            StepScript { result, .. } => Ok(result),
        }
    }
}
