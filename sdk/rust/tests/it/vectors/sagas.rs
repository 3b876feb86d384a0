//! Vectors of sagas: scripted attempts against a simulated region, with every checkpoint that they write.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::bail;
use holdfast_client::client::{Client, Envelope, Reserve};
use holdfast_client::proto::v1::session_call::Call;
use holdfast_client::saga::{Saga, SagaOutcome, StepError, Steps};
use serde_json::{Value, json};

use super::{check, listed};
use crate::fake::Region;

const KEY: &str = "order-1001";

/// The scripts. One with `continues` starts from the checkpoint that the previous one has left.
fn scripts() -> Vec<Value> {
    let ok = |value: Value| json!({ "ok": value });
    let (done, later, broken) = (ok(Value::Null), json!({ "not_now": null }), json!({ "error": "broken" }));
    let refused = json!({ "refused": "no such item", "status": 404 });
    let step = |name: &str, action: &Value, undo: &Value| json!({ "name": name, "do": action, "undo": undo });
    let hold = |undo: &Value| step("hold", &done, undo);
    let charge = |undo: &Value| step("charge", &ok(json!({ "id": "ch_ä" })), undo);
    let (note, ship) = (step("note", &ok(json!(7)), &Value::Null), |action: &Value| step("ship", action, &done));
    let order = |undo: &Value, action: &Value| json!([hold(&done), charge(undo), note, ship(action)]);
    let large =
        |length: usize, undo: &Value| json!([step("charge", &ok(json!("x".repeat(length))), undo), ship(&done)]);
    let long = json!({ "refused": format!("a\n\t\"{}ä", "b".repeat(251)), "status": 422 });
    let left =
        |rest: &str| format!(r#"{{"v":1,"input":{{"cents":1999}},"steps":[{{"name":"hold","result":null}},{rest}]}}"#);
    vec![
        json!({ "note": "all steps succeed", "steps": order(&done, &done) }),
        json!({ "note": "no steps", "steps": [] }),
        json!({ "note": "not now", "steps": order(&done, &later) }),
        json!({ "note": "not now, 2.5 s", "continues": true, "steps": order(&done, &json!({ "not_now": 2_500 })) }),
        json!({ "note": "continues, and fails", "continues": true, "steps": order(&done, &broken) }),
        json!({ "note": "continues to the end", "continues": true, "steps": order(&done, &done) }),
        json!({ "note": "the first step is refused", "steps": [ship(&refused)] }),
        json!({ "note": "a refusal undoes in reverse order", "steps": order(&done, &refused) }),
        json!({ "note": "all is undone already", "continues": true, "steps": order(&done, &done) }),
        json!({ "note": "an undo fails", "steps": order(&broken, &refused) }),
        json!({ "note": "the next undo is not now", "continues": true,
                "steps": [hold(&later), charge(&done), note, ship(&done)] }),
        json!({ "note": "the refused step is not run again", "continues": true, "steps": order(&done, &done) }),
        json!({ "note": "an undo is refused", "steps": order(&refused, &refused) }),
        json!({ "note": "the function refuses, with a long detail", "steps": [charge(&later)], "finish": long }),
        json!({ "note": "the recorded refusal stands", "continues": true, "steps": [charge(&done)] }),
        json!({ "note": "the function fails", "steps": [charge(&done)], "finish": broken }),
        json!({ "note": "the next step just fits", "steps": large(7_082, &done) }),
        json!({ "note": "the next step does not fit", "steps": large(7_083, &done) }),
        json!({ "note": "the last result does not fit", "steps": large(7_200, &later) }),
        json!({ "note": "the step is repeated for its undo", "continues": true, "steps": large(7_200, &done) }),
        json!({ "note": "the input does not fit", "input": "x".repeat(7_200), "steps": [charge(&done)] }),
        json!({ "note": "stale before a step", "writes_fail_from": 1, "steps": order(&done, &done) }),
        json!({ "note": "stale before a repeated step", "continues": true, "writes_fail_from": 0,
                "steps": order(&done, &done) }),
        json!({ "note": "stale before the first undo", "writes_fail_from": 4, "steps": order(&done, &refused) }),
        json!({ "note": "stale between two undos", "writes_fail_from": 5, "steps": order(&done, &refused) }),
        json!({ "note": "another step name", "checkpoint": left(r#"{"name":"pay"}"#), "steps": order(&done, &done) }),
        json!({ "note": "fewer steps", "checkpoint": left(r#"{"name":"charge"}"#), "steps": [hold(&done)] }),
        json!({ "note": "another version", "checkpoint": r#"{"v":2,"input":1,"steps":[]}"#, "steps": [hold(&done)] }),
        json!({ "note": "erased", "checkpoint": "", "steps": [hold(&done)] }),
        json!({ "note": "no JSON", "checkpoint": "charged", "steps": [hold(&done)] }),
        json!({ "note": "a name twice", "steps": [hold(&done), hold(&done)] }),
        json!({ "note": "a reserved name", "steps": [step("undo:hold", &done, &done)] }),
    ]
}

#[tokio::test]
async fn sagas() -> anyhow::Result<()> {
    let (mut runs, mut left) = (Vec::new(), None);
    for script in scripts() {
        let mut run = json!({
            "saga": "order", "key": KEY, "input": { "cents": 1_999 }, "checkpoint": null,
            "finish": { "ok": { "order": 1 } },
        });
        for (name, value) in script.as_object().into_iter().flatten() {
            match name.as_str() {
                // The input of a later attempt does not count.
                "continues" => (run["checkpoint"], run["input"]) = (json!(left), json!("ignored")),
                _ => run[name] = value.clone(),
            }
        }
        left = attempt(&mut run).await?;
        runs.push(run);
    }
    let about = "Attempts of a saga whose function calls `steps` in order and then does `finish`. `checkpoint` is what \
                 an earlier attempt left. `events` are the stored checkpoints and the calls, in their order. From the \
                 write `writes_fail_from` on, counted from 0, the token is stale.";
    check("sagas.json", about, &json!({ "runs": runs }))
}

/// Runs an attempt, adds its results to `run`, and returns the checkpoint that it leaves.
async fn attempt(run: &mut Value) -> anyhow::Result<Option<String>> {
    let (region, nodes) = Region::start(1)?;
    let client = Client::builder().nodes(nodes.iter().map(|node| node.address.to_string())).connect().await?;
    let writes = run["writes_fail_from"].as_u64().map_or(Ok(usize::MAX), usize::try_from)?;
    region.store_checkpoints(writes);
    if let Some(data) = run["checkpoint"].as_str() {
        region.suspend(KEY, "saga:order", data);
    }
    let journal = Journal { region: region.clone(), writes, events: Arc::default() };
    let (script, function_journal) = (run.clone(), journal.clone());
    let saga = Saga::new("order", move |steps, _: Value| follow(script.clone(), function_journal.clone(), steps))?;
    let SagaOutcome::Ran(response) = client.run_saga(Reserve::new("shop", KEY), &saga, &run["input"]).await? else {
        bail!("the key was not granted")
    };
    let Envelope { status, headers, body } = &response.envelope;
    run["events"] = json!(journal.record(None));
    run["disposition"] = match (region.envelope(KEY), region.releases()) {
        (Some(stored), 0) if stored == body => json!("stored"),
        (None, 1) => json!("released"),
        other => bail!("neither stored nor released: {other:?}"),
    };
    run["response"] = json!({ "status": status, "headers": listed(headers), "body": std::str::from_utf8(body)? });
    Ok(region.checkpoint(KEY))
}

async fn follow(script: Value, journal: Journal, mut steps: Steps) -> Result<Envelope, StepError> {
    for step in script["steps"].as_array().into_iter().flatten() {
        let name = step["name"].as_str().unwrap_or_default();
        let action = |context: holdfast_client::saga::Step| {
            journal.record(Some(json!({ "do": name, "key": context.key().as_str() })));
            std::future::ready(act(&step["do"]))
        };
        let (step, journal) = (step.clone(), journal.clone());
        if step["undo"].is_null() {
            steps.step_without_undo(name, action).await?;
            continue;
        }
        let undo = move |context: holdfast_client::saga::Step, result: Value| {
            journal.record(Some(json!({ "undo": step["name"], "key": context.key().as_str(), "result": result })));
            std::future::ready(act(&step["undo"]).map(drop))
        };
        steps.step(name, action, undo).await?;
    }
    Ok(Envelope::new(201, act(&script["finish"])?.to_string()))
}

fn act(script: &Value) -> Result<Value, StepError> {
    if let Some(detail) = script["refused"].as_str() {
        return Err(StepError::Refused {
            detail: detail.to_owned(),
            status: serde_json::from_value(script["status"].clone())?,
        });
    }
    match (script.get("ok"), script.get("not_now").map(Value::as_u64)) {
        (Some(value), _) => Ok(value.clone()),
        (_, Some(Some(ms))) => Err(StepError::NotNow { retry_after: Duration::from_millis(ms) }),
        (_, Some(None)) => Err(StepError::not_now()),
        (None, None) => Err(script["error"].to_string().into()),
    }
}

/// The events of an attempt in their order.
#[derive(Clone)]
struct Journal {
    region: Region,
    /// How many checkpoints the region stores.
    writes: usize,
    events: Arc<Mutex<Vec<Value>>>,
}

impl Journal {
    /// Adds the checkpoints that were stored since the last event, and then `event`. Returns all events.
    fn record(&self, event: Option<Value>) -> Vec<Value> {
        let mut events = self.events.lock().unwrap_or_else(PoisonError::into_inner);
        let known = events.iter().filter(|event| event.get("checkpoint").is_some()).count();
        let written = self.region.received().into_iter().filter_map(|received| match received.call {
            Call::Checkpoint(request) => {
                Some(json!({ "checkpoint": String::from_utf8_lossy(&request.checkpoint?.data) }))
            }
            _ => None,
        });
        events.extend(written.take(self.writes).skip(known).chain(event));
        events.clone()
    }
}
