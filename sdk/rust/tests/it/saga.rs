//! Sagas as jobs and their recovery, against a simulated region. `vectors::sagas` has every checkpoint of single
//! attempts, and `layer::sagas` the sagas of requests.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{bail, ensure};
use holdfast_client::client::{Client, Envelope, Outcome, Reserve};
use holdfast_client::http::{Stored, decode_envelope};
use holdfast_client::proto::v1::session_call::Call;
use holdfast_client::saga::{Recovery, Saga, SagaEnd, SagaOutcome, SagaResponse, Step, StepError, Steps};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::Notify;

use crate::fake::{Fault, Node, Region};

const STEPS: [&str; 4] = ["hold", "charge", "book", "ship"];

async fn start() -> anyhow::Result<(Region, Client, Vec<Node>)> {
    let (region, nodes) = Region::start(1)?;
    region.store_checkpoints(usize::MAX);
    let client =
        Client::builder().nodes(nodes.iter().map(|node| node.address.to_string())).attempts(1).connect().await?;
    Ok((region, client, nodes))
}

async fn attempt(client: &Client, key: &str, saga: &Saga) -> anyhow::Result<SagaResponse> {
    match client.run_saga(Reserve::new("shop", key), saga, &7).await? {
        SagaOutcome::Ran(response) => Ok(response),
        other => bail!("{key} did not run: {other:?}"),
    }
}

fn cause(response: &SagaResponse) -> &str {
    if let SagaEnd::Suspended { cause } = &response.end { cause } else { "" }
}

/// A downstream service that executes each key once, and fails at random before or after the effect.
#[derive(Clone)]
struct Flaky(Arc<Mutex<FlakyState>>);

struct FlakyState {
    random: StdRng,
    keys: BTreeSet<String>,
    effects: Vec<String>,
    /// The step that is refused.
    refuses: Option<&'static str>,
}

impl Flaky {
    fn state(&self) -> MutexGuard<'_, FlakyState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn call(&self, step: &Step, effect: String) -> Result<String, StepError> {
        let mut state = self.state();
        if state.random.random_ratio(1, 5) {
            return Err(StepError::not_now());
        }
        if state.refuses == Some(&effect) {
            return Err(StepError::refused("no"));
        }
        if state.keys.insert(step.key().to_string()) {
            state.effects.push(effect.clone());
        }
        if state.random.random_ratio(1, 5) { Err("the response is lost".into()) } else { Ok(effect) }
    }

    async fn run(self, mut steps: Steps) -> Result<Envelope, StepError> {
        for name in STEPS {
            let service = self.clone();
            let undo =
                move |step, done: String| std::future::ready(service.call(&step, format!("undo {done}")).map(drop));
            steps.step(name, |step| std::future::ready(self.call(&step, name.to_owned())), undo).await?;
        }
        Ok(Envelope::new(201, "done"))
    }
}

#[tokio::test]
async fn under_random_failures_all_steps_take_effect_once_or_each_is_undone_once() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    for seed in 0..50_usize {
        let (key, refused) = (format!("order-{seed}"), seed % (STEPS.len() + 1));
        let random = StdRng::seed_from_u64(seed as u64);
        let state =
            FlakyState { random, keys: BTreeSet::new(), effects: Vec::new(), refuses: STEPS.get(refused).copied() };
        let service = Flaky(Arc::new(Mutex::new(state)));
        let called = service.clone();
        let sagas = [Saga::new("order", move |steps, _: u8| called.clone().run(steps))?];
        for round in 0.. {
            ensure!(round < 200, "seed {seed}: the saga does not end");
            region.store_checkpoints(service.state().random.random_range(0..6));
            // Retries and recoveries take turns.
            match round % 2 {
                0 => drop(attempt(&client, &key, &sagas[0]).await?),
                _ => drop(client.recover("shop", &sagas, "worker").await?),
            }
            if region.stored(&key).is_some() {
                break;
            }
        }
        let done = STEPS.iter().take(refused);
        let undone = done.clone().rev().filter(|_| refused < STEPS.len()).map(|name| format!("undo {name}"));
        let expected: Vec<String> = done.map(|name| (*name).to_owned()).chain(undone).collect();
        assert_eq!(service.state().effects, expected, "seed {seed}");
        let status = region.stored(&key).map(|envelope| envelope.status);
        assert_eq!(status, Some(if refused < STEPS.len() { 422 } else { 201 }), "seed {seed}");
    }
    Ok(())
}

#[tokio::test]
async fn a_job_is_replayed_and_compared_by_its_input() -> anyhow::Result<()> {
    let (_region, client, _nodes) = start().await?;
    let saga = Saga::new("double", async |_, number: u8| Ok(Envelope::new(500, (2 * number).to_string())))?;
    ensure!(attempt(&client, "k", &saga).await?.end == SagaEnd::Completed);
    let again = client.run_saga(Reserve::new("shop", "k"), &saga, &7).await?;
    let SagaOutcome::NotGranted(Outcome::Replay(replay)) = again else { bail!("{again:?}") };
    ensure!(replay.envelope == Envelope::new(500, "14"), "any response of the function is stored");
    let other = client.run_saga(Reserve::new("shop", "k"), &saga, &8).await?;
    ensure!(matches!(other, SagaOutcome::NotGranted(Outcome::Mismatch)), "{other:?}");
    let wrong = client.run_saga(Reserve::new("shop", "text"), &saga, "seven").await?;
    ensure!(matches!(&wrong, SagaOutcome::Ran(ran) if cause(ran).contains("the input has another type")), "{wrong:?}");
    Ok(())
}

#[tokio::test]
async fn a_failed_step_decides_the_end_even_if_the_function_goes_on() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    let ignoring = |failure: fn() -> StepError| {
        Saga::new("order", move |mut steps: Steps, _: u8| async move {
            let _ignored = steps.step_without_undo::<(), _>("charge", async |_| Err(failure())).await;
            let later = steps.step_without_undo("ship", async |_| Ok(())).await;
            Ok(Envelope::new(201, format!("{later:?}")))
        })
    };
    ensure!(attempt(&client, "refused", &ignoring(|| StepError::refused("no"))?).await?.end == SagaEnd::Refused);
    ensure!(cause(&attempt(&client, "later", &ignoring(StepError::not_now)?).await?) == "the step charge: not now");
    for key in ["refused", "later"] {
        ensure!(region.checkpoint(key).is_some_and(|data| !data.contains("ship")), "{key}");
    }
    Ok(())
}

#[tokio::test]
async fn a_step_that_panics_or_is_cancelled_suspends_the_saga() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    let panics = Saga::new("order", async |mut steps: Steps, _: u8| {
        steps
            .step_without_undo("charge", async |_| std::panic::resume_unwind(Box::new(())))
            .await
            .map(|()| Envelope::default())
    })?;
    let cancels = Saga::new("order", async |mut steps: Steps, _: u8| {
        let begun = Notify::new();
        let charge = steps.step_without_undo::<(), _>("charge", async |_| {
            begun.notify_one();
            std::future::pending().await
        });
        tokio::select! {
            _ = charge => {}
            () = begun.notified() => {}
        }
        // The charge may have been made, so this must not end the saga.
        Err(StepError::refused("too slow"))
    })?;
    for (key, saga) in [("panics", panics), ("cancels", cancels)] {
        let response = attempt(&client, key, &saga).await?;
        ensure!(cause(&response) == "the step charge was cancelled or panicked", "{response:?}");
        ensure!(!region.holds(key) && region.stored(key).is_none(), "{key} is released");
    }
    Ok(())
}

#[tokio::test]
async fn the_lease_is_extended_while_a_step_works() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    region.lease(1_500);
    let observed = region.clone();
    let saga = Saga::new("order", move |mut steps: Steps, _: u8| {
        let region = observed.clone();
        let until_extended = async move |_| {
            while !region.received().iter().any(|received| matches!(received.call, Call::Extend(_))) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            Ok(())
        };
        async move { steps.step_without_undo("slow", until_extended).await.map(|()| Envelope::new(201, "")) }
    })?;
    let response = tokio::time::timeout(Duration::from_secs(20), attempt(&client, "k", &saga)).await??;
    ensure!(response.end == SagaEnd::Completed);
    Ok(())
}

#[tokio::test]
async fn a_response_that_the_store_rejects_ends_the_saga_with_its_outcome() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    let saga = Saga::new("order", async |_, _: u8| Ok(Envelope::new(201, "large")))?;
    region.fault(1, Fault::RefusesBodies);
    ensure!(attempt(&client, "k", &saga).await?.envelope.body == "large");
    let again = client.run_saga(Reserve::new("shop", "k"), &saga, &7).await?;
    let SagaOutcome::NotGranted(Outcome::Replay(replay)) = again else { bail!("{again:?}") };
    ensure!(matches!(decode_envelope(replay.envelope), Some(Stored::Outcome { status, .. }) if status == 201));
    region.fault(1, Fault::RefusesCompletions);
    ensure!(client.run_saga(Reserve::new("shop", "other"), &saga, &7).await.is_err(), "the caller has to retry");
    Ok(())
}

#[tokio::test]
async fn a_recovery_continues_the_keys_of_its_sagas_and_no_others() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    let left = r#"{"v":1,"input":20,"steps":[{"name":"charge","result":1},{"name":"ship"}]}"#;
    region.lapse("a-plain");
    region.suspend("b-other", "saga:refund", left);
    region.suspend("c-damaged", "saga:order", "{");
    region.hold("d-running");
    region.suspend("e-left", "saga:order", left);
    let sagas = [Saga::new("order", async |mut steps: Steps, input: u32| {
        let charge: u32 = steps.step_without_undo("charge", async |_| Ok(2)).await?;
        let shipment: u32 = steps.step_without_undo("ship", async |_| Ok(300)).await?;
        Ok(Envelope::new(201, (input + charge + shipment).to_string()))
    })?];
    let recovered = client.recover("shop", &sagas, "worker-1").await?;
    let statuses = recovered.iter().map(|one| match &one.result {
        Recovery::Ran(response) => (one.key.as_str(), one.saga.as_str(), response.envelope.status),
        other => panic!("{other:?}"),
    });
    assert_eq!(statuses.collect::<Vec<_>>(), [("c-damaged", "order", 503), ("e-left", "order", 201)]);
    ensure!(region.envelope("e-left").is_some_and(|body| body == "321"), "input and charge are the recorded ones");
    ensure!(!region.holds("c-damaged") && region.checkpoint("c-damaged").as_deref() == Some("{"));
    for received in region.received() {
        if let Call::Claim(claim) = received.call {
            ensure!(claim.include_released && claim.worker == "worker-1", "{claim:?}");
        }
    }
    let foreign = attempt(&client, "b-other", &sagas[0]).await?;
    ensure!(cause(&foreign).contains("saga:refund"), "a retry does not overwrite another checkpoint: {foreign:?}");
    Ok(())
}

#[tokio::test]
async fn an_erased_checkpoint_suspends_the_saga_and_says_so() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    region.suspend("k", "saga:order", "");
    let saga = Saga::new("order", async |_, _: u8| Ok(Envelope::new(201, "again")))?;
    let response = attempt(&client, "k", &saga).await?;
    ensure!(cause(&response).starts_with("the checkpoint was erased"), "{response:?}");
    Ok(())
}

#[test]
fn the_name_of_a_saga_fits_into_that_of_a_checkpoint() {
    let is_valid = |name: &str| Saga::new(name, async |_, (): ()| Ok(Envelope::default())).is_ok();
    assert!(is_valid("Order-2_b.c") && is_valid(&"a".repeat(59)));
    assert!(!is_valid("") && !is_valid("a b") && !is_valid("a:b") && !is_valid(&"a".repeat(60)));
}

#[tokio::test]
async fn the_completion_of_a_job_outlasts_an_overload() -> anyhow::Result<()> {
    let (region, client, _nodes) = start().await?;
    let overloaded = region.clone();
    let saga = Saga::new("order", move |_: Steps, _: u8| {
        overloaded.next_faults([Fault::Overloaded]);
        async { Ok(Envelope::new(201, "paid")) }
    })?;
    ensure!(attempt(&client, "k", &saga).await?.end == SagaEnd::Completed);
    let completions = region.received().into_iter().filter(|received| matches!(received.call, Call::Complete(_)));
    ensure!(completions.count() == 2 && region.stored("k").is_some());
    Ok(())
}
